"""Other builds of our programs than this checkout: an installation, or an earlier release."""

import os
import subprocess
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
RELEASES = "4172837c", "c6501ba4", "3ceb9a83", "6f72f750", "43c3d62c"
"""The commits of all releases so far."""
LAST = RELEASES[-1]
"""The release whose servers can run beside this one's."""
PROGRAMS = ("clientctl", "proto", "proxyd", "raftd")
INSTALLABLE = (*PROGRAMS, "bench", "deploy", "LICENSE", "README.md", "pyproject.toml", "setup.cfg")
NO_HISTORY = "needs a git clone with the whole history; in a shallow one, run: git fetch --unshallow"


def installed_packages() -> Path | None:
    """Return the site-packages of the installation that RAFTD_INSTALLED names, if it is set."""
    if not (installed := os.environ.get("RAFTD_INSTALLED")):
        return None
    (packages,) = Path(installed).resolve().glob("lib/python*/site-packages")
    return packages


def archive_of(commit: str, paths: tuple[str, ...]) -> bytes:
    """Return a tar archive of these paths of an earlier release. Skips the test if git lacks the commit."""
    git = ("git", "-C", TESTS.parent)
    try:
        subprocess.run([*git, "cat-file", "-e", commit], capture_output=True, check=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"the release {commit} {NO_HISTORY}")
    return subprocess.check_output([*git, "archive", commit, *paths])


def unpack_release(commit: str, folder: Path, paths: tuple[str, ...] = PROGRAMS) -> Path:
    """Unpack the packages of an earlier release below `folder`, and return their directory."""
    (folder / commit).mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder / commit], input=archive_of(commit, paths), check=True)
    return folder / commit


def environment_of(packages: Path) -> dict[str, str]:
    """Return the variables that make `python -m` import from `packages`, not from the working directory."""
    return {"PYTHONPATH": os.pathsep.join((str(packages), str(TESTS.parent))), "PYTHONSAFEPATH": "1"}
