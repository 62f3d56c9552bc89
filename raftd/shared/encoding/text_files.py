"""Decodes the text files that users edit."""

from typing import Final

NOT_UTF_8: Final = "is not UTF-8 text; save it as UTF-8"


def decode_text(data: bytes) -> str:
    """Decode UTF-8, with or without a byte-order mark. Raises UnicodeError if the data is invalid or contains
    a NUL byte. The latter catches text in UTF-16 or UTF-32, which can also be valid UTF-8."""
    if b"\0" in data:
        raise UnicodeError(NOT_UTF_8)
    return data.decode("utf-8-sig")
