"""The releases that a machine has in /opt/raftd, and its record of the last upgrade."""

from __future__ import annotations

import json
import re
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python.host import read_text, write_text
from clientctl.tools.machines.system_python.session import root

BASE: Final = "/opt/raftd"
KEPT_FILE: Final = "delivered-software"
"""In a release's directory: the package that it was installed from, or the source that it was built from."""
PACKAGE, SOURCE = "raftd.deb", "source.tar.gz"
"""The values of `Stored.kept`."""
PACKAGE_SIGNATURE: Final = b"!<arch>\ndebian-binary"
LOG_ENTRY_MODULE: Final = "raftd/kv/schema/log_entry.py"
_UPGRADE_FILE: Final = "last-upgrade.json"


class Release(TypedDict):
    name: str
    """VERSION-DIGEST. Builds from the same source with the same options have the same name."""
    python: str
    openssl: str
    """The versions that it carries; empty if unknown."""
    format_level: int
    """The highest format level that its nodes can read; 0 if unknown."""


class Stored(Release):
    """A release on a machine."""

    is_compiled: bool
    kept: str
    """What `KEPT_FILE` contains: `PACKAGE`, `SOURCE`, or an empty string for neither."""


class Upgrade(TypedDict):
    """The names of the releases before and after the last upgrade. A rollback does not swap them, so running
    it again resumes it instead of undoing it."""

    before: str
    after: str
    number: int
    """Each upgrade and rollback increases it, so a machine with a lower number has missed one."""
    others: list[str]
    """Any further releases that servers had when it began, because an earlier upgrade had failed."""


def describe(name: str, packages: str, log_entry_module: str) -> Release:
    """Describe a release from the texts of its files. `packages` has lines that begin with the names of
    conda-forge's packages, as a checkout's pins and a release's copyright file do. `log_entry_module` is the
    text of the release's `LOG_ENTRY_MODULE`."""
    versions = dict(re.findall(r"(?m)^(python|openssl)-([\d.]+)-", packages))
    formats = re.findall(r"(?m)^\w+_FORMAT: Final = (\d+)$", log_entry_module)
    return Release(
        name=name,
        python=versions.get("python", ""),
        openssl=versions.get("openssl", ""),
        format_level=max(map(int, formats), default=0),
    )


def base_directory() -> Path:
    return Path(root() + BASE)


def directory_of(name: str) -> Path:
    return base_directory() / "releases" / name


def installed_release() -> str:
    """Return the release that programs get when they start, or an empty string if there is none."""
    link = base_directory() / "venv"
    return link.resolve().name if (link / "bin/python").exists() else ""


def release_of_process(pid: str) -> str:
    """Return the release that a service's process runs, or an empty string if that is unknown."""
    with suppress(OSError):  # the process has just exited
        if match := re.search(rf"{BASE}/releases/([^/]+)/", read_text(Path(f"/proc/{pid}/cmdline")) or ""):
            return match[1]
    return ""


def stored_releases() -> dict[str, Stored]:
    """Return the complete releases by name, the most recently installed one first."""
    directories = [marker.parent for marker in base_directory().glob("releases/*/complete")]
    directories.sort(key=lambda directory: directory.stat().st_mtime, reverse=True)
    return {directory.name: _describe_stored(directory) for directory in directories}


def is_compiled(directory: Path) -> bool:
    return any(directory.glob("lib/*/site-packages/raftd/shared/http2/frames.*.so"))


def last_upgrade() -> Upgrade | None:
    return upgrade_recorded_in(base_directory())


def upgrade_recorded_in(base: Path) -> Upgrade | None:
    with suppress(ValueError, TypeError, KeyError):  # the next upgrade replaces a damaged record
        record = json.loads(read_text(base / _UPGRADE_FILE) or "")
        before, after, number = str(record["before"]), str(record["after"]), int(record["number"])
        return Upgrade(before=before, after=after, number=number, others=list(record.get("others", ())))
    return None


def record_upgrade(upgrade: Upgrade) -> None:
    write_text(base_directory() / _UPGRADE_FILE, json.dumps(upgrade))


def _describe_stored(directory: Path) -> Stored:
    module = "".join(
        read_text(path) or "" for path in directory.glob(f"lib/*/site-packages/{LOG_ENTRY_MODULE}")
    )
    release = describe(directory.name, read_text(directory / "copyright") or "", module)
    return Stored(**release, is_compiled=is_compiled(directory), kept=_kind_of(directory / KEPT_FILE))


def _kind_of(kept: Path) -> str:
    with suppress(OSError, EOFError, tarfile.TarError), kept.open("rb") as file:
        if file.read(len(PACKAGE_SIGNATURE)) == PACKAGE_SIGNATURE:
            return PACKAGE
        file.seek(0)
        with tarfile.open(fileobj=file, mode="r|gz") as archive:
            first = archive.next()
        # The file may also be a release's archive, left by an earlier `deliver`. The files in such an archive
        # are in a directory with the release's name.
        if first and not first.name.startswith(kept.parent.name):
            return SOURCE
    return ""
