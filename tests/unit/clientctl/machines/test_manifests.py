"""Which copies of a directory may change a machine, and when."""

import json
import shutil
import threading
from contextlib import closing

import pytest

from clientctl.main import run
from clientctl.tools.certificates.issuing import MANIFEST_FILE, CertificateDirectory
from clientctl.tools.machines.describe import manifests
from clientctl.tools.machines.describe.description import DescriptionFile
from clientctl.tools.machines.describe.manifests import Conflict
from clientctl.tools.machines.ssh.command import ssh_command
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import claim
from clientctl.tools.machines.system_python.host import Refused
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.machines.conftest import NODES


@pytest.fixture
def copy(made, tmp_path):
    return shutil.copytree(made, tmp_path / "copy")


def change(directory, command):
    assert run([*command.split(), f"--dir={directory}"]) == 0


def manifest(directory):
    return manifests.of_directory(CertificateDirectory(directory), DescriptionFile(directory).description())


def delivered(directory):
    """Return the claim of a machine that has been given this directory."""
    manifests.save(directory, manifest(directory))
    return {
        "manifest": manifest(directory).as_json(),
        "ca_bundle": (directory / "n1/peer-ca.crt").read_text(),
    }


def conflict(directory, machine):
    return manifests.conflict_with(machine, manifest(directory), CertificateDirectory(directory).ca_bundle())


@pytest.mark.sample(first=2)
@pytest.mark.parametrize(
    "command",
    [
        *("setup --client=batch=10.0.0.6", "certs renew n1", "setup --remove=n3", "setup --backup="),
        *("setup --nginx", "setup --renew-on=p1", "setup --admin=alice", "certs revoke app"),
    ],
)
def test_a_copy_that_lacks_a_change_is_older_and_then_diverges(made, copy, command):
    before = delivered(made)
    change(made, command)
    assert conflict(made, before) is None
    assert conflict(copy, delivered(made)) is Conflict.OLDER
    change(copy, "setup --admin=bob")
    assert conflict(copy, delivered(made)) is Conflict.DIVERGED


def test_an_edited_setting_counts_but_a_login_or_an_encoding_does_not(made, copy):
    change(made, "setup --ssh-user=alice --ssh=n1=elsewhere")
    change(made, "certs extend")
    settings = made / "n1/n1.toml"
    text = settings.read_text()
    settings.write_text(text, "utf-8-sig", newline="\r\n")
    assert conflict(copy, delivered(made)) is None
    settings.write_text(f"{text}leader-priority = 1\n")
    assert conflict(copy, delivered(made)) is Conflict.OLDER


def test_the_directory_that_was_overruled_is_older(made, copy):
    change(made, "setup --admin=alice")
    overruled = delivered(made)
    manifests.save(copy, manifest(copy).following([manifest(made)]))
    assert (conflict(copy, overruled), conflict(made, delivered(copy))) == (None, Conflict.OLDER)


@pytest.mark.parametrize("text", ["", "[]", '{"history": 1}'])
def test_a_directory_without_its_history_rejoins_by_its_content(made, text):
    change(made, "setup --admin=alice")
    before, machine = manifest(made), delivered(made)
    (made / MANIFEST_FILE).write_text(text)
    assert conflict(made, machine) is None
    assert manifest(made).following([before]).id == before.id


def test_other_cas_are_foreign_until_the_machine_trusts_them(made, tmp_path):
    change(other := tmp_path / "other", f"setup {' '.join(NODES)}")
    machine = delivered(made)
    of_earlier_release = machine | {"manifest": ""}
    assert conflict(made, of_earlier_release) is None
    assert conflict(other, machine) is conflict(other, of_earlier_release) is Conflict.FOREIGN
    machine["ca_bundle"] += delivered(other)["ca_bundle"]
    assert conflict(other, machine) is None


def test_a_second_delivery_waits_until_the_first_has_ended(connection):
    assert connection.call(claim.lock, holder="first", wait_s=0) == ""
    with ssh_command() as ssh, closing(Connection(ssh, "machine")) as second:
        second.log_in()
        assert second.call(claim.lock, holder="second", wait_s=0).startswith("first, process ")
        assert not second.call(
            claim.lock, holder="second", wait_s=BOUND_S, progress=lambda _: connection.close()
        )


@pytest.mark.slow
@pytest.mark.parametrize("unread_bytes", [0, 1 << 20])
def test_a_silent_holder_loses_its_lock_and_then_changes_nothing(connection, tmp_path, unread_bytes):
    (tmp_path / "machine").mkdir()
    (tmp_path / "machine/reply").write_text("x" * unread_bytes)
    assert connection.call(claim.lock, holder="first", wait_s=0) == ""
    awake = threading.Event()
    connection._dispatch_reply = lambda _: awake.wait()
    read = {"call": f"{claim.__name__}:read_files", "arguments": {"directory": "/", "patterns": ["reply"]}}
    hurry = {"call": f"{claim.__name__}:lock", "arguments": {"holder": "first", "wait_s": 0, "silence_s": 0}}
    for request in (read, read, hurry):
        connection._send({"id": -1, **request})
    with ssh_command() as ssh, closing(Connection(ssh, "machine")) as second:
        second.log_in()
        assert second.call(claim.lock, holder="second", wait_s=BOUND_S) == ""
        awake.set()
        with pytest.raises(Refused, match="the lock expired"):
            connection.call(claim.record, manifest="late")
        assert second.call(claim.read, name="n1")["manifest"] == ""


def test_the_record_of_an_earlier_release_gives_the_same_fields_as_ours(made):
    file = made / "cluster.toml"
    file.write_text(f'backup-max-size = "2GB"\n{file.read_text()}[clients.x]\nhosts = "10.0.0.9"\nssh = ""\n')
    flags = ("--admin=ann", "--renew-on=p1", "--lifetime=90", "--nginx=3")
    assert run(["setup", f"--dir={made}", *flags]) == 0
    record = json.loads((made / "edition.json").read_text())
    holders, settings = record.pop("holders"), record.pop("settings")
    older = manifests.Manifest.parse(json.dumps(record))
    assert (older.holders, older.settings, len(holders), len(settings)) == (holders, settings, 7, 6)
    assert older == manifests.Manifest.parse((made / "edition.json").read_text())
