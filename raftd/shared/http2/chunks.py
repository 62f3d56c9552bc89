"""Large messages that stay in the parts in which they were made or have arrived.

To join a message of 100 MB takes some 50 ms, in which a program does nothing else.
"""

from collections.abc import Sequence
from typing import Final

PARTS_FROM_BYTES: Final = 256 * 1024
"""A smaller message is joined, whoever makes or receives it. Then it is copied three times more."""
_HEADER_PIECES: Final = 4


class Chunks:
    """A serialized message. `len` and `bytes` mean the whole of it."""

    __slots__ = ("__weakref__", "_size_bytes", "pieces")

    def __init__(self, pieces: Sequence[bytes]) -> None:
        self.pieces = pieces
        self._size_bytes = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size_bytes

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces)


Serialized = bytes | Chunks


def beginning(message: Serialized) -> bytes:
    """Return so much of an etcd reply that its header is in it."""
    return message if isinstance(message, bytes) else b"".join(message.pieces[:_HEADER_PIECES])


def joined(pieces: Sequence[bytes]) -> Serialized:
    """Return a message whose parts these are."""
    return b"".join(pieces) if sum(map(len, pieces)) < PARTS_FROM_BYTES else Chunks(pieces)
