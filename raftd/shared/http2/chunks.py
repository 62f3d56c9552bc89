"""Large messages, kept in the chunks in which they were produced or received.

Joining a 100 MB message blocks the process for about 50 ms.
"""

from collections.abc import Sequence
from typing import Final

PARTS_FROM_BYTES: Final = 256 * 1024
"""Smaller messages are always joined, although they are then copied three more times."""
_HEADER_PIECES: Final = 4


class Chunks:
    """A serialized message in chunks. `len` and `bytes` apply to the whole message."""

    __slots__ = ("_size_bytes", "pieces")

    def __init__(self, pieces: Sequence[bytes]) -> None:
        self.pieces = pieces
        self._size_bytes = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size_bytes

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces)


Serialized = bytes | Chunks


def pieces_of(message: Serialized) -> Sequence[bytes]:
    return (message,) if isinstance(message, bytes) else message.pieces


def beginning(message: Serialized) -> bytes:
    """Return a prefix of an etcd reply that includes its header."""
    return message if isinstance(message, bytes) else b"".join(message.pieces[:_HEADER_PIECES])


def joined(pieces: Sequence[bytes]) -> Serialized:
    """Return the message made of these pieces: bytes if it is small, otherwise `Chunks`."""
    return b"".join(pieces) if sum(map(len, pieces)) < PARTS_FROM_BYTES else Chunks(pieces)
