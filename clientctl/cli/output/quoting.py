"""Writes bytes in double quotes, as Go's %q does."""

from functools import lru_cache

_ESCAPES = {7: r"\a", 8: r"\b", 9: r"\t", 10: r"\n", 11: r"\v", 12: r"\f", 13: r"\r", 34: r"\"", 92: r"\\"}


def quoted(text: bytes) -> str:
    """Return bytes in double quotes, with the escapes of Go's %q."""
    decoded = text.decode("utf-8", "surrogateescape")
    if decoded.isprintable():
        return '"' + decoded.replace("\\", r"\\").replace('"', r"\"") + '"'
    return '"' + "".join(map(_escaped, decoded)) + '"'


@lru_cache(maxsize=1024)
def _escaped(character: str) -> str:
    code = ord(character)
    if code in _ESCAPES:
        return _ESCAPES[code]
    if character.isprintable():
        return character
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
