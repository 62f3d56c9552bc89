"""Sending releases to machines that are directories, switching between them, and fetching them back."""

import hashlib
import os
from contextlib import closing

import pytest

from clientctl.main import run
from clientctl.tools.machines.observe.software import Kind
from clientctl.tools.machines.ssh.command import ssh_command
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import installer, releases, session, transfer
from clientctl.tools.machines.system_python.host import Refused
from tests.support.small_release import small_release

FIRST, SECOND = "9.9.1-small", "9.9.2-small"
RECORD = {"before": FIRST, "after": SECOND, "number": 1}


@pytest.fixture
def machine(tmp_path):
    for name in ("machine", "other"):
        (tmp_path / name / "var/cache").mkdir(parents=True)
        (tmp_path / name / "run").mkdir()
    return tmp_path / "machine"


def install(connection, name, content, upgrade=None):
    connection.call(transfer.receive, name=Kind.ARCHIVE, offset=0, content=content)
    digests = {Kind.ARCHIVE: hashlib.sha256(content).hexdigest()}
    connection.call(installer.install, name=name, digests=digests, upgrade=upgrade)


def test_bytes_travel_as_they_are():
    content = bytes(range(256)) * 1000
    assert len(session.encode_message({"id": 1, "bytes": content})) < len(content) + 100


@pytest.mark.parametrize("parts", [[b"ab"], [b"ab", b"cX"], [b"ab", b"cd", b"cd"]])
def test_a_file_that_has_not_arrived_whole_is_not_installed(machine, connection, parts):
    for number, part in enumerate(parts):
        connection.call(transfer.receive, name=Kind.ARCHIVE, offset=2 * number, content=part)
    digests = {Kind.ARCHIVE: hashlib.sha256(b"abcd").hexdigest()}
    with pytest.raises(Refused, match="damaged in transit"):
        connection.call(installer.install, name=FIRST, digests=digests, upgrade=None)
    assert not [path for path in machine.rglob("*") if path.is_file()]


def test_a_switch_keeps_the_copy_that_has_run(machine, connection):
    install(connection, FIRST, small_release(name=FIRST))
    first = (machine / "opt/raftd/venv/lib/filling").stat()
    install(connection, SECOND, small_release(name=SECOND), RECORD)
    assert list(connection.call(releases.stored_releases)) == [SECOND, FIRST]
    assert (
        connection.call(installer.can_run, name=FIRST),
        connection.call(installer.can_run, name="none"),
    ) == (True, False)
    connection.call(installer.switch, name=FIRST, upgrade=RECORD | {"number": 2})
    assert os.path.samestat(first, (machine / "opt/raftd/venv/lib/filling").stat())
    assert connection.call(releases.last_upgrade)["number"] == 2
    assert os.listdir(machine / "var/cache") == ["raftd-delivery.lock"]


def test_a_package_that_was_not_kept_still_gives_way_to_its_programs(machine, connection):
    for name in (FIRST, SECOND):
        install(connection, name, small_release(name=name))
    (machine / "opt/raftd/packaged").touch()
    connection.call(installer.switch, name=FIRST, upgrade=None)
    assert connection.call(releases.installed_release) == FIRST


def test_a_failed_installation_records_no_upgrade(machine, connection):
    install(connection, FIRST, small_release(name=FIRST))
    with pytest.raises(Refused, match="does not run here"):
        install(connection, SECOND, small_release(name=SECOND, python="false"), RECORD)
    assert (connection.call(releases.installed_release), connection.call(releases.last_upgrade)) == (
        FIRST,
        None,
    )


@pytest.mark.parametrize("kept", [releases.SOURCE, ""])
def test_a_release_is_copied_with_its_source_but_without_a_kept_archive(machine, connection, tmp_path, kept):
    install(connection, FIRST, small_release(name=FIRST))
    (machine / "opt/raftd/venv" / releases.KEPT_FILE).write_bytes(
        small_release(name="raftd" if kept else FIRST)
    )
    content = b""
    while part := connection.call(transfer.read_archive, name=FIRST, offset=len(content)):
        content += part
    with ssh_command() as ssh, closing(Connection(ssh, "other")) as other:
        other.log_in()
        install(other, FIRST, content)
        assert other.call(releases.stored_releases)[FIRST]["kept"] == kept
    original, copy = (tmp_path / name / "opt/raftd/venv" for name in ("machine", "other"))
    assert (copy / "lib/filling").read_bytes() == (original / "lib/filling").read_bytes()
    assert (copy / releases.KEPT_FILE).exists() == bool(kept)


def test_a_teardown_cleans_a_machine_whose_first_installation_was_interrupted(made, directories, tmp_path):
    machine = tmp_path / "root@10.0.0.1"
    for path in ("var/cache/raftd-delivery/part", "opt/raftd/unpacking/part", "run"):
        (machine / path).mkdir(parents=True)
    assert run(["teardown", f"--dir={made}", "--yes"]) == 0
    assert not [*machine.glob("opt/*"), *machine.glob("var/cache/*/")]
