"""Decodes text files as people save them: in UTF-8 or UTF-16, with a byte-order mark or without one."""

import codecs
from typing import Final

_MARKS: Final = (
    # UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)


def encoding_of(start: bytes) -> str:
    """Return the codec for a text whose first bytes are `start`.

    A text without a byte-order mark is UTF-8, unless one of its first two bytes is zero: only UTF-16 begins
    so, because no text here begins with the character NUL.
    """
    for mark, encoding in _MARKS:
        if start.startswith(mark):
            return encoding
    if start[1:2] == b"\0":
        return "utf-16-le"
    return "utf-16-be" if start[:1] == b"\0" else "utf-8"


def decode_text(data: bytes) -> str:
    """Decode a whole text, without its byte-order mark. Raises UnicodeDecodeError."""
    return data.decode(encoding_of(data))
