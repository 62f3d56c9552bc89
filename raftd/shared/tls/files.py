"""Reads the files of certificates and keys, and refuses a key that others can read.

The fast start of `clientctl` imports this module, so it must not import `cryptography`; `loader` does.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from raftd.shared.encoding.text_files import NOT_UTF_8
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.secret_files import how_to_read, is_in_private_directory, mode_if_exposed
from raftd.shared.tls.pem import PRIVATE_KEY, pem_blocks


class CertificateRefused(ConfigurationError):
    """These files cannot be used."""


def read_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CertificateRefused(f"cannot read {path}: {error.strerror}") from None


def read_pem(path: Path, kind: bytes) -> bytes:
    return b"".join(blocks_of(path, read_file(path), kind))


def blocks_of(path: Path, content: bytes, kind: bytes) -> list[bytes]:
    try:
        return pem_blocks(content, kind)
    except UnicodeError:
        raise CertificateRefused(f"{path} {NOT_UTF_8} in PEM format") from None
    except ValueError as error:
        raise CertificateRefused(f"{path} is damaged: {error}; copy it again") from None


def read_key(path: Path, *, trusts_directory: bool = False) -> bytes:
    return b"".join(blocks_of(path, read_private(path, trusts_directory=trusts_directory), PRIVATE_KEY))


def read_private(path: Path, *, trusts_directory: bool) -> bytes:
    """Read a private key, and refuse it if anyone but its owner and its group can read it. With
    `trusts_directory`, it is enough that the key is in a private directory, as in many etcd installations. If
    this process may not read the key, fall back to the copy that systemd may have provided."""
    try:
        with path.open("rb") as file:
            mode = mode_if_exposed(file.fileno(), trusts_group=True)
            if mode and not (trusts_directory and is_in_private_directory(path)):
                raise CertificateRefused(
                    f"key file {path} is accessible to others (mode {mode}); chmod 600 it, or generate a "
                    "new key if others had access"
                )
            return file.read()
    except PermissionError:
        copy = _systemd_copy(path)
        if copy is None:
            raise CertificateRefused(f"cannot read {path}: permission denied; {how_to_read(path)}") from None
        return copy
    except OSError as error:
        raise CertificateRefused(f"cannot read {path}: {error.strerror}") from None


def _systemd_copy(path: Path) -> bytes | None:
    """Return the copy that systemd made at startup through LoadCredential=tls:/etc/raftd/tls in our units.
    Its name joins the credential's name and the file's."""
    directory = os.environ.get("CREDENTIALS_DIRECTORY")
    copy = Path(directory or "/nonexistent") / f"{path.parent.name}_{path.name}"
    return copy.read_bytes() if copy.is_file() else None


def stamps_of(files: Iterable[Path]) -> tuple[tuple[int, ...] | None, ...]:
    """Return a fingerprint that changes when a file is written, replaced or given other permissions, with
    None for a missing file."""
    stamps: list[tuple[int, ...] | None] = []
    for file in files:
        try:
            status = file.stat()
        except OSError:
            stamps.append(None)
        else:
            stamps.append((status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode, status.st_uid))
    return tuple(stamps)
