"""Helpers for the delivery code that runs on a machine: reading and writing files, and running programs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

PEM_SUFFIXES: Final = (".key", ".crt", ".crl")
STREAM_MODULES: Final = ("/etc/nginx/modules-enabled/*stream.conf", "/usr/share/nginx/modules/*stream.conf")
"""The files that load NGINX's stream module, on Debian and on Amazon Linux."""
NEW_CLUSTER, _NO_DATA, _FORMER_MEMBER = "NEW-CLUSTER", "NO-DATA", "FORMER-MEMBER"
"""Files of a data directory (docs/reference/formats.md)."""


class Refused(Exception):
    """The text is a one-line message for the operator."""


def read_text(path: Path) -> str | None:
    """Return a file's text; None if it does not exist. Raises Refused."""
    try:
        return decoded(path, path.read_bytes())
    except FileNotFoundError:
        return None


def decoded(path: Path, content: bytes) -> str:
    """Return the text of a file's content. Raises Refused for settings or certificates that would be
    misread."""
    is_settings = path.suffix in (".toml", ".env")
    with suppress(UnicodeError):
        if not (b"\0" in content and (is_settings or path.suffix in PEM_SUFFIXES)):
            return content.decode("utf-8-sig", "strict" if is_settings else "replace")
    raise Refused(f"{path} is not UTF-8 text; save it as UTF-8")


def write_text(path: Path, text: str, mode: int | None = 0o644, group: str = "") -> None:
    """Replace a file atomically, unless it has this text. Without `mode`, it keeps its mode and owner."""
    if read_text(path) == text:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    # Use a unique temporary name, because two deliveries may write the same file at once.
    descriptor, new = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.write(text.encode())
            file.flush()
            if mode is None:
                old = path.stat()
                os.fchown(descriptor, old.st_uid, old.st_gid)
                mode = old.st_mode & 0o777
            if group:
                shutil.chown(new, group=group)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(new, path)
    except BaseException:
        Path(new).unlink(missing_ok=True)
        raise


def entries_of(directory: Path) -> list[Path]:
    """Return a directory's entries, except `lost+found`, which even an empty file system has."""
    return (
        [entry for entry in directory.iterdir() if entry.name != "lost+found"] if directory.is_dir() else []
    )


def has_data(directory: Path) -> bool:
    """True if a node's directory holds the data of a member, or of a former one."""
    files = {entry.name for entry in entries_of(directory)} - {NEW_CLUSTER}
    # NO-DATA marks a directory that has neither a cluster nor a restored snapshot.
    return bool(files) and (_NO_DATA not in files or _FORMER_MEMBER in files)


def run(*argv: str) -> str:
    """Run a program, and return its output. Raises Refused."""
    done = subprocess.run(
        argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
    )
    if done.returncode:
        raise Refused(" ".join(done.stderr.split()) or f"{' '.join(argv)} failed")
    return done.stdout.strip()


def memory_mib(figure: str = "MemTotal", root: str = "") -> int:
    """Return a figure of /proc/meminfo; 0 if there is none."""
    found = re.search(rf"^{figure}: *(\d+)", read_text(Path(f"{root}/proc/meminfo")) or "", re.MULTILINE)
    return int(found[1]) // 1024 if found else 0
