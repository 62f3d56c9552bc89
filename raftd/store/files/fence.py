"""Fencing: after a storage error, a marker file (the *mark*) keeps the member from starting until the next
reboot.

After a failed sync, the page cache may hold data that the disk lacks, and the next sync reports success. A
restarted process could then read back a vote that a power loss would erase. The mark therefore contains the
boot id and is valid until a reboot has cleared the page cache. It is written to the data directory or, if
that fails (read-only, full or dead disk), to the runtime directory.
"""

import errno
import hashlib
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

from raftd.shared.existence import file_exists
from raftd.store.errors import Fenced
from raftd.store.files.directory import FENCE_FILE, LOG_FILE, sync_directory, sync_file

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_MARK_BYTES_MAX = 4096
_REASON_CHARACTERS_MAX = 500


def boot_id() -> str:
    """Return the random id that the kernel generates at each boot.

    On a system without one, a mark stays valid until it is removed by hand.
    """
    try:
        return _BOOT_ID.read_text().strip()
    except FileNotFoundError:
        return ""


def runtime_directory(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the fallback directory for the mark, which should be on another file system and cleared by a
    reboot."""
    for name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"):
        if environment.get(name):
            return Path(environment[name].split(":")[0])
    run = Path("/run")
    try:
        return run if os.access(run, os.W_OK) else Path(tempfile.gettempdir())
    except FileNotFoundError:
        return run  # a read-only root file system: the mark can only go into the data directory


class FenceMark:
    """The fence mark of one data directory, in either of its two locations."""

    def __init__(self, directory: Path, runtime: Path) -> None:
        self._directory = directory
        name = hashlib.sha256(os.fsencode(directory.resolve())).hexdigest()[:16]
        self._paths = (directory / FENCE_FILE, runtime / f"raftd-{name}.{FENCE_FILE}")

    def write(self, reason: str) -> Path | None:
        """Write the mark and return its path, or None if no location is writable. Never raises, so that the
        original error is the one reported."""
        content = f"{boot_id()}\n{_one_line(reason)}\n".encode()
        for path in self._paths:
            try:
                _write_durably(path, content)
            except OSError:
                continue  # the caller reports if all locations fail
            return path
        return None

    def check(self) -> None:
        """Raise `Fenced` if there is a mark from this boot. Marks from earlier boots are removed."""
        for path in self._paths:
            mark = _read(path)
            if mark is None:
                continue
            marked_boot, _, reason = mark.partition("\n")
            if marked_boot.strip() == boot_id():
                if not file_exists(self._directory / LOG_FILE):
                    # There is no stale data to read back, but an empty directory may mean a missing disk.
                    raise Fenced(
                        f"data directory {self._directory} is empty after a storage error "
                        f"({reason.strip()}): mount its disk, or, if the disk or the data were replaced, "
                        f"remove the marker file {path}"
                    )
                raise Fenced(
                    f"data directory {self._directory} is fenced after a storage error ({reason.strip()}): "
                    "check the disk and reboot this machine, or continue without this member; the marker "
                    f"file {path} stays in effect until the reboot"
                )
            path.unlink()


def _write_durably(path: Path, content: bytes) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600)
    try:
        written = os.write(descriptor, content)
        if written != len(content):
            raise OSError(f"{path}: only {written} bytes written")
        sync_file(descriptor)
    finally:
        os.close(descriptor)
    sync_directory(path.parent)


def _read(path: Path) -> str | None:
    """Return the mark at this path. The runtime directory may be world-writable, so only a mark owned by root
    or by our user counts."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno == errno.ELOOP:  # a symlink, which we never create
            return None
        raise
    try:
        if os.fstat(descriptor).st_uid not in (os.geteuid(), 0):
            return None
        return os.read(descriptor, _MARK_BYTES_MAX).decode("utf-8", "replace")
    finally:
        os.close(descriptor)


def _one_line(text: str) -> str:
    return " ".join(text.split())[:_REASON_CHARACTERS_MAX]
