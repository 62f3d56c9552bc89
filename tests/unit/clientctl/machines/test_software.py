"""What `deliver` installs, and on which machines it refuses to."""

import io
import runpy
import sys
import tarfile

import pytest

from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.preflight import unfitness
from clientctl.tools.machines.observe.software import Kind, read_software
from clientctl.tools.machines.raftd_python import contents
from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.shared.tls.identity import Role
from tests.support.programs import INSTALLABLE, LAST, TESTS, unpack_release
from tests.support.small_release import DAMAGES, small_release

FIT = {"system": "debian 12", "processor": "aarch64", "systemd": 252}
FIT |= {"memory_mib": 430, "disk_mib": 5000}


def checkout(directory, newline):
    files = {"deploy/install.sh": "#!/bin/sh\ntrue\n", "raftd/main.py": "pass\n", "docs/a.png": "\0\r\n"}
    files |= {"certs/root/client.crt": "", "deploy/certs/n1/peer.key": "", "raftd/__pycache__/main.pyc": ""}
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, newline="" if "\0" in text else newline)
    return directory


def test_a_checkout_with_crlf_is_the_same_software(tmp_path):
    unix, windows = (read_software(checkout(tmp_path / f"{len(it)}", it)) for it in ("\n", "\r\n"))
    assert unix.release == windows.release
    with tarfile.open(fileobj=io.BytesIO(windows.content)) as archive:
        assert {it.name: (it.mode, archive.extractfile(it).read()) for it in archive} == {
            "deploy/install.sh": (0o755, b"#!/bin/sh\ntrue\n"),
            "docs/a.png": (0o644, b"\0\r\n"),
            "raftd/main.py": (0o644, b"pass\n"),
        }
    (unix.path / "raftd/main.py").write_text("1\n")
    assert read_software(unix.path).release != unix.release


@pytest.mark.parametrize(("processor", "openssl"), [("", "3.5.9"), ("aarch64", "3.6.5")])
def test_a_checkout_is_described_by_the_pins_of_the_servers_processor(tmp_path, processor, openssl):
    (pins := checkout(tmp_path, "\n") / "deploy/release").mkdir()
    (pins / "python-x86_64.txt").write_text("openssl-3.5.9-a.conda")
    (pins / "python-aarch64.txt").write_text("openssl-3.6.5-a.conda")
    assert read_software(tmp_path, processor=processor).release["openssl"] == openssl


def test_other_files_are_refused(tmp_path):
    (tmp_path / "raftd.whl").write_bytes(b"PK")
    (tmp_path / "source.tar.gz").write_bytes(read_software(checkout(tmp_path / "source", "\n")).content)
    for path in (tmp_path, tmp_path / "raftd.whl", tmp_path / "source.tar.gz"):
        with pytest.raises(CertificatesRefused, match="give a checkout of raftd, the archive of a release"):
            read_software(path)


def test_an_archive_names_its_version_and_processor(tmp_path):
    (file := tmp_path / "renamed").write_bytes(small_release("aarch64"))
    software = read_software(file)
    assert (software.kind, software.release["name"], software.processor) == (
        Kind.ARCHIVE,
        "9.9.9-small",
        "aarch64",
    )


def test_a_checkout_tells_its_format_level_and_what_it_carries():
    release = read_software(TESTS.parent).release
    assert release["format_level"] == PAYLOAD_FORMAT
    assert release["python"].startswith("{}.{}.".format(*sys.version_info))
    assert release["openssl"].startswith("3.5.")


@pytest.mark.slow
def test_the_name_of_a_build_of_the_last_release_is_predicted(tmp_path, monkeypatch):
    """Its builder finds the archive in the cache only under the name that it would give it."""
    tree = unpack_release(LAST, tmp_path, INSTALLABLE)
    name = read_software(tree, is_pure=True).release["name"]
    (archive := tmp_path / f"raftd/raftd-{name}-x86_64.tar.gz").parent.mkdir()
    archive.write_bytes(small_release())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("subprocess.run", lambda *_, **__: pytest.fail("it builds"))
    assert runpy.run_path(str(tree / "deploy/release/__main__.py"))["archive_of"]("x86_64", "") == archive


def test_the_format_level_is_read_from_a_data_directory(tmp_path):
    with tarfile.open(TESTS / "releases/3ceb9a83.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert {contents.format_level(str(log.parent)) for log in tmp_path.rglob("log.mdb")} == {10}
    assert contents.format_level(str(tmp_path / "absent")) == 0


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_archive_is_refused(tmp_path, damage):
    (file := tmp_path / "raftd.tar.gz").write_bytes(DAMAGES[damage](small_release()))
    with pytest.raises(CertificatesRefused, match="is damaged"):
        read_software(file)


@pytest.mark.parametrize(
    ("facts", "problems"),
    [
        ({}, []),
        ({"system": "ubuntu 22.04", "systemd": 249}, ["ubuntu 22.04 has systemd 249, not 250"]),
        ({"processor": "armv7l", "memory_mib": 200}, ["its processor is armv7l", "it has 200 MiB of memory"]),
    ],
)
def test_an_unfit_machine_gets_all_its_problems(facts, problems):
    machine = Machine("n1", Role.NODE, ("a",), "a")
    assert [it.problem for it in unfitness(machine, FIT | facts)] == problems
