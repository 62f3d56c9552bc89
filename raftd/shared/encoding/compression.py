"""Recognizes compressed files and archives, so that a message can name them as the cause."""

from typing import Final

HEAD_BYTES: Final = 512
"""How much of a file `is_compressed` needs."""
COMPRESSED: Final = "is compressed or an archive; unpack it first, and use the unpacked file"

_MAGIC_NUMBERS: Final = (
    b"\x1f\x8b",  # gzip
    b"BZh",  # bzip2
    b"\xfd7zXZ",  # xz
    b"\x28\xb5\x2f\xfd",  # Zstandard
    b"\x04\x22\x4d\x18",  # LZ4
    b"PK\x03\x04",  # zip
    b"7z\xbc\xaf",  # 7-Zip
)
_TAR_MAGIC_OFFSET: Final = 257


def is_compressed(head: bytes) -> bool:
    """True if a file that begins with `head` is compressed, or is a tar archive."""
    return head.startswith(_MAGIC_NUMBERS) or head.startswith((b"ustar\0", b"ustar  \0"), _TAR_MAGIC_OFFSET)
