"""Other builds of our programs than this checkout: an installation, or an earlier release."""

import os
import tarfile
from pathlib import Path

TESTS = Path(__file__).parents[1]


def installed_packages() -> Path | None:
    """Return the site-packages of the installation that RAFTD_INSTALLED names, if it is set."""
    if not (installed := os.environ.get("RAFTD_INSTALLED")):
        return None
    (packages,) = Path(installed).resolve().glob("lib/python*/site-packages")
    return packages


def unpack_release(commit: str, folder: Path) -> Path:
    """Unpack the packages of an earlier release below `folder`, and return their directory."""
    with tarfile.open(TESTS / f"releases/{commit}-programs.tar.xz") as archive:
        archive.extractall(folder / commit, filter="data")
    return folder / commit


def environment_of(packages: Path) -> dict[str, str]:
    """Return the variables that make `python -m` import from `packages`, not from the working directory."""
    return {"PYTHONPATH": os.pathsep.join((str(packages), str(TESTS.parent))), "PYTHONSAFEPATH": "1"}
