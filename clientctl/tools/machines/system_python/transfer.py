"""Runs on a machine, as root: receives files from the operator's computer, and hands out a release for
another machine.

Files travel in parts, and have no names on the disk, so nothing is left of them if the connection ends.
Functions may raise Refused or OSError.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import IO, Final

from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.releases import KEPT_FILE, SOURCE, directory_of, stored_releases
from clientctl.tools.machines.system_python.session import root

CACHE: Final = "/var/cache"
"""Not /tmp, which may be in memory."""
PART_BYTES: Final = 2 * 1024 * 1024
"""A whole release in one message would not fit into the memory of a small machine."""
_NOT_OF_THE_ARCHIVE: Final = ("complete", "delivered-from")
_received: Final[dict[str, IO[bytes]]] = {}
_packers: Final[dict[str, subprocess.Popen[bytes]]] = {}


def receive(name: str, offset: int, content: bytes) -> None:
    """Store a part of a file for `take_file`."""
    if not offset:
        _received[name] = tempfile.TemporaryFile(dir=root() + CACHE)  # noqa: SIM115 - see `take_file`
    _received[name].write(content)


def take_file(name: str, digest: str) -> IO[bytes]:
    """Return a received file whose SHA-256 is `digest`. Closing it deletes it."""
    file = _received.pop(name)
    checksum = hashlib.sha256()
    file.seek(0)
    while part := file.read(PART_BYTES):
        checksum.update(part)
    if checksum.hexdigest() != digest:
        file.close()
        raise Refused(f"{name} was damaged in transit, so nothing was installed; run deliver again")
    file.seek(0)
    return file


def save_file(file: IO[bytes], path: Path) -> None:
    file.seek(0)
    with path.open("wb") as saved:
        shutil.copyfileobj(file, saved, PART_BYTES)


def read_kept(name: str, offset: int) -> bytes:
    """Return a part of the package or source of a release; nothing after the end."""
    with (directory_of(name) / KEPT_FILE).open("rb") as kept:
        kept.seek(offset)
        return kept.read(PART_BYTES)


def read_archive(name: str, offset: int) -> bytes:
    """Pack a release's directory into an archive, and return its next part; nothing after the end."""
    if not offset:
        _packers[name] = _start_packing(name)
    packer = _packers[name]
    assert packer.stdout is not None
    if part := packer.stdout.read(PART_BYTES):
        return part
    _, errors = _packers.pop(name).communicate()
    if packer.returncode:
        raise Refused(f"cannot pack release {name}: {' '.join(errors.decode(errors='replace').split())}")
    return b""


def _start_packing(name: str) -> subprocess.Popen[bytes]:
    is_source_kept = stored_releases()[name]["kept"] == SOURCE
    left_out = [*_NOT_OF_THE_ARCHIVE, *([] if is_source_kept else [KEPT_FILE])]
    # This may be the cluster's last node, so packing takes little of its processor.
    argv = ["nice", "tar", "--create", "--use-compress-program=gzip -1", "--anchored"]
    return subprocess.Popen(
        [*argv, *(f"--exclude={name}/{file}" for file in left_out), "--", name],
        cwd=directory_of(name).parent,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
