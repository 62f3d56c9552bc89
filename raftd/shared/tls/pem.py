"""Extracts the blocks of a PEM file, and tolerates the ways in which people save such files: with comments,
byte-order marks, CRLF, indentation or no-break spaces, or concatenated from files with different
conventions."""

import codecs
import re
from collections.abc import Iterator
from typing import Final

CERTIFICATE: Final = b"CERTIFICATE"
PRIVATE_KEY: Final = b"PRIVATE KEY"
REVOCATION_LIST: Final = b"X509 CRL"

_END: Final = re.compile(b"-----END [A-Z0-9 ]+-----")
_BEGIN: Final = re.compile(b"-----BEGIN ([A-Z0-9 ]+)-----")


def pem_blocks(content: bytes, kind: bytes = b"") -> list[bytes]:
    """Return the blocks whose label ends with `kind`, without the comments and stray whitespace. Raises
    ValueError if one is damaged, as in a file that is still being written, and UnicodeError if the file is
    not UTF-8 text."""
    # As in OpenSSL, text before BEGIN on the same line comments a block out. Revocation lists are the
    # exception, because a revocation must never be dropped silently.
    find_begin = _BEGIN.search if kind == REVOCATION_LIST else _BEGIN.fullmatch
    blocks: list[bytes] = []
    lines = _lines(content)
    for line in lines:
        if (begin := find_begin(line)) and begin[1].endswith(kind):
            block, end = [line[begin.start() :]], b"-----END %b-----" % begin[1]
            while not block[-1].startswith(b"-----END"):
                block.append(next(lines, b"-----END"))  # at the end of the file, fail the check below
            if not block[-1].startswith(end):
                raise ValueError(f"block {len(blocks) + 1} is truncated")
            blocks.append(b"\n".join([*block[:-1], end, b""]))
            if not blocks[-1].isascii():
                raise ValueError(f"block {len(blocks)} contains a non-ASCII character")
        elif line.startswith(b"-----END %b" % REVOCATION_LIST) and kind == REVOCATION_LIST:
            raise ValueError(f"block {len(blocks) + 1} has no BEGIN line")
    return blocks


def plain_pem(content: bytes, kind: bytes = b"") -> bytes:
    """Return `pem_blocks` as one file."""
    return b"".join(pem_blocks(content, kind))


def _lines(content: bytes) -> Iterator[bytes]:
    # In UTF-16 or UTF-32, every block would be silently missed, including revocation lists.
    if b"\0" in content:
        raise UnicodeError
    plain = content.replace(codecs.BOM_UTF8, b"").replace("\N{NO-BREAK SPACE}".encode(), b" ")
    # More text follows on an END line if one of the concatenated files had no final newline.
    separated = _END.sub(rb"\g<0>\n", plain)
    return filter(None, map(bytes.strip, separated.splitlines()))
