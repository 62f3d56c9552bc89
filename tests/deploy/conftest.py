"""Fixtures of the tests that install raftd, and the services' status and journal in the report of a failed
test."""

import subprocess
import sys
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.aws import environment
from tests.deploy.machine import Fleet, Machine, fleet
from tests.deploy.stack import DEPLOY

LINES = 150
ADDRESSES = {
    "n1": "10.80.1.11",
    "n2": "10.80.2.12",
    "n3": "10.80.3.13",
    "p1": "10.80.1.21",
    "client": "10.80.1.31",
    "plain-node": "10.80.9.1",
    "plain-proxy": "10.80.9.2",
    "host": "10.80.9.8",
    "image": "10.80.9.9",
    "guide-admin": "10.0.1.5",
    "guide-p1": "10.0.1.10",
    "guide-n1": "10.0.1.11",
    "guide-n2": "10.0.1.12",
    "guide-n3": "10.0.1.13",
    "guide-app": "10.0.1.20",
}
"""Addresses of all test machines. Those of the EC2 instances are the template's, and the last ones are the
install guide's."""
COMMANDS = {
    "systemctl status": (
        *("systemctl", "status", "--no-pager", "--full", "--lines=0", "--all"),
        *("raftd@*.service", "proxyd*.service"),
    ),
    "journal": ("journalctl", "--no-pager", "--output=short-monotonic", f"--lines={LINES}"),
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    fixtures: dict[str, Any] = getattr(item, "funcargs", {})
    if report.failed and isinstance(machine := fixtures.get("machine"), Machine):
        for title, command in COMMANDS.items():
            done = subprocess.run(machine.argv(*command), capture_output=True, timeout=60, check=False)
            report.sections.append((title, (done.stdout + done.stderr).decode(errors="replace")))
    return report


@pytest.fixture(scope="session")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directory with every package that install.sh needs, for the system's Python: test machines have no
    network."""
    directory = tmp_path_factory.mktemp("wheels")
    version = subprocess.check_output(
        ["/usr/bin/python3", "-c", "import sys; print('%d.%d' % sys.version_info[:2])"]
    )
    # The lists are complete, so pip need not look for dependencies.
    argv = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--require-hashes"]
    argv += ["--only-binary=:all:", "--python-version", version.decode().strip(), "--dest", str(directory)]
    for file in ("requirements.txt", "requirements-build.txt"):
        argv += ["--requirement", str(DEPLOY / file)]
    done = subprocess.run(argv, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return directory


@dataclass(frozen=True)
class Releases:
    """Two archives of `deploy/ec2/release.sh software`."""

    present: bytes
    next: bytes


@pytest.fixture(scope="session")
def releases(tmp_path_factory: pytest.TempPathFactory) -> Releases:
    """Releases of this tree, and of the same tree with a higher version."""
    home = tmp_path_factory.mktemp("releases")
    newer = home / "newer"
    newer.mkdir()
    packages = ("proto", "raftd", "proxyd", "clientctl", "bench")
    files = ("deploy", "docs", "setup.cfg", "setup.py", "pyproject.toml", "README.md", "LICENSE")
    for part in (*packages, *files):
        subprocess.run(["cp", "-R", str(DEPLOY.parent / part), str(newer)], check=True)
    settings = (newer / "setup.cfg").read_text()
    (newer / "setup.cfg").write_text(settings.replace("version = 0.1.0", "version = 0.1.1"))
    packed = []
    for deploy in (DEPLOY, newer / "deploy"):
        argv = [str(deploy / "ec2" / "release.sh"), "software", "bucket"]
        done = subprocess.run(argv, env=environment(home), capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        packed.append((home / "aws/s3/bucket/raftd/release.tar.gz").read_bytes())
    return Releases(*packed)


@pytest.fixture(scope="session")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with fleet(tmp_path_factory.mktemp("fleet"), ADDRESSES) as created:
        yield created


@pytest.fixture(scope="session")
def image(machines: Fleet, wheels: Path, releases: Releases) -> Machine:
    """Files of a machine on which raftd is not installed, but the virtual environments of both releases
    exist: install.sh takes most of its time to create them."""
    made = machines.machine("image")
    for file in wheels.iterdir():
        made.write(f"/wheels/{file.name}", file.read_bytes())
    for release in (releases.next, releases.present):
        made.install(release)
    made.run("mv", "/opt/raftd/releases", "/releases")
    made.run("/release/deploy/install.sh", "--uninstall", "--purge")
    made.run("mkdir", "/opt/raftd")
    made.run("mv", "/releases", "/opt/raftd")
    return made
