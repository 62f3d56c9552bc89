"""Decodes user-edited text files: UTF-8 or UTF-16, with or without a byte-order mark."""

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
    """Return the codec for a text that starts with these bytes.

    Without a byte-order mark the text is UTF-8, unless one of its first two bytes is zero. That means UTF-16,
    because no input here starts with a NUL character.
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
