"""Other builds of our programs than this checkout: an installation, or an earlier release."""

import os
from pathlib import Path

from tests.support.archives import unpack

TESTS = Path(__file__).parents[1]


def installed_packages() -> Path | None:
    """Return the site-packages of the installation that RAFTD_INSTALLED names, if it is set."""
    if not (installed := os.environ.get("RAFTD_INSTALLED")):
        return None
    (packages,) = Path(installed).resolve().glob("lib/python*/site-packages")
    return packages


def unpack_release(commit: str, folder: Path) -> Path:
    """Unpack the packages of an earlier release below `folder`, and return their directory."""
    unpack(TESTS / f"releases/{commit}-programs.tar.xz", folder / commit)
    return folder / commit


def environment_of(packages: Path) -> dict[str, str]:
    """Return the variables that make `python -m` import from `packages`, not from the working directory."""
    return {"PYTHONPATH": os.pathsep.join((str(packages), str(TESTS.parent))), "PYTHONSAFEPATH": "1"}
