"""Decodes the text files that users edit."""

from typing import Final

NOT_UTF_8: Final = "is not UTF-8 text; save it as UTF-8"


def decode_text(data: bytes) -> str:
    """Decode UTF-8, with or without a byte-order mark. Raises UnicodeError, also for a NUL: text in a wider
    encoding can be valid UTF-8."""
    if b"\0" in data:
        raise UnicodeError(NOT_UTF_8)
    return data.decode("utf-8-sig")
