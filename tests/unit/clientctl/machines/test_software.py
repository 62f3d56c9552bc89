"""What `deliver` installs, and on which machines it refuses to."""

import io
import tarfile

import pytest

from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.preflight import unfitness
from clientctl.tools.machines.observe.software import read_software
from raftd.shared.tls.identity import Role

FIT = {"system": "debian 12", "processor": "aarch64", "systemd": 252, "python": "3.11"}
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
    assert unix.digest == windows.digest
    with tarfile.open(fileobj=io.BytesIO(windows.content)) as archive:
        assert {it.name: (it.mode, archive.extractfile(it).read()) for it in archive} == {
            "deploy/install.sh": (0o755, b"#!/bin/sh\ntrue\n"),
            "docs/a.png": (0o644, b"\0\r\n"),
            "raftd/main.py": (0o644, b"pass\n"),
        }
    (unix.path / "raftd/main.py").write_text("1\n")
    assert read_software(unix.path).digest != unix.digest


def test_other_files_are_refused(tmp_path):
    (tmp_path / "raftd.whl").write_bytes(b"PK")
    for path in (tmp_path, tmp_path / "raftd.whl"):
        with pytest.raises(CertificatesRefused, match="give a checkout of raftd, or its Debian package"):
            read_software(path)


@pytest.mark.parametrize(
    ("facts", "problems"),
    [
        ({}, []),
        (
            {"system": "ubuntu 22.04", "systemd": 249, "python": "3.10"},
            [
                "ubuntu 22.04 has systemd 249, not 250",
                "ubuntu 22.04 has Python 3.10, not Python 3.11 to 3.15",
            ],
        ),
        ({"processor": "armv7l", "memory_mib": 200}, ["its processor is armv7l", "it has 200 MiB of memory"]),
    ],
)
def test_an_unfit_machine_gets_all_its_problems(facts, problems):
    machine = Machine("n1", Role.NODE, ("a",), "a")
    assert [it.problem for it in unfitness(machine, FIT | facts, needs_python=True)] == problems
