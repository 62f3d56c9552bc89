"""Extracts the blocks of a PEM file as people save it: with comments in any encoding, byte-order marks, CRLF
or indentation, in UTF-16, or concatenated from files that differ in all of these."""

import re
from collections.abc import Iterator
from typing import Final

CERTIFICATE: Final = b"CERTIFICATE"
PRIVATE_KEY: Final = b"PRIVATE KEY"
REVOCATION_LIST: Final = b"X509 CRL"

_BYTE_ORDER_MARK: Final = re.compile(b"\xef\xbb\xbf|\xff\xfe|\xfe\xff")
_BEGIN: Final = re.compile(b"-----BEGIN ([A-Z0-9 ]+)-----")


def pem_blocks(content: bytes, kind: bytes = b"") -> list[bytes]:
    """Return the blocks whose label ends with `kind`, in their plain form. Raises ValueError if one has no
    end, as in a file that is still being written."""
    blocks: list[bytes] = []
    lines = _lines(content)
    for line in lines:
        if (begin := _BEGIN.fullmatch(line)) and begin[1].endswith(kind):
            block, end = [line], b"-----END %b-----" % begin[1]
            while not block[-1].startswith(b"-----END"):
                block.append(next(lines, b"-----END"))
            if not block[-1].startswith(end):
                raise ValueError(f"block {len(blocks) + 1} is cut off")
            blocks.append(b"\n".join([*block[:-1], end, b""]))
    return blocks


def plain_pem(content: bytes, kind: bytes = b"") -> bytes:
    """Return `pem_blocks` as one file."""
    return b"".join(pem_blocks(content, kind))


def _lines(content: bytes) -> Iterator[bytes]:
    # The blocks are ASCII, which UTF-16 and UTF-32 only pad with zeros.
    narrow = _BYTE_ORDER_MARK.sub(b"", content.replace(b"\0", b""))
    separated = narrow.replace(b"----------BEGIN", b"-----\n-----BEGIN")  # a file lacked its last newline
    return filter(None, map(bytes.strip, separated.splitlines()))
