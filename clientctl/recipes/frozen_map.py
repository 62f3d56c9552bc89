"""An immutable sorted mapping whose changed copies share most of their memory."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final

CHUNK_KEYS: Final = 512
"""A chunk is split once it has twice this many keys."""


class FrozenMap(Mapping[bytes, bytes]):
    """The keys are kept in sorted chunks, so a change copies only its own chunk and the list of chunks."""

    def __init__(self) -> None:
        self._chunks: list[dict[bytes, bytes]] = [{}]
        self._starts = [b""]
        """The lowest key that belongs into each chunk."""
        self._size = 0

    def __getitem__(self, key: bytes) -> bytes:
        return self._chunks[bisect_right(self._starts, key) - 1][key]

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._chunks)

    def __len__(self) -> int:
        return self._size

    def updated(self, changes: Mapping[bytes, bytes | None]) -> FrozenMap:
        """Return a copy with these values. None deletes a key."""
        by_chunk = defaultdict[int, dict[bytes, bytes | None]](dict)
        for key, value in changes.items():
            by_chunk[bisect_right(self._starts, key) - 1][key] = value
        copy = FrozenMap()
        copy._chunks, copy._starts, copy._size = self._chunks.copy(), self._starts.copy(), self._size
        for index in sorted(by_chunk, reverse=True):  # a split moves the later chunks
            copy._update_chunk(index, by_chunk[index])
        return copy

    def _update_chunk(self, index: int, changes: Mapping[bytes, bytes | None]) -> None:
        old = self._chunks[index]
        chunk = self._chunks[index] = old.copy()
        for key, value in changes.items():
            if value is None:
                chunk.pop(key, None)
            else:
                chunk[key] = value
        self._size += len(chunk) - len(old)
        # The first chunk stays even if it is empty, so that every key has a chunk.
        if not chunk and index:
            del self._chunks[index], self._starts[index]
        elif any(key in chunk and key not in old for key in changes):
            # New keys were appended out of order. Sort the chunk, and split it if it has grown too large.
            keys = sorted(chunk)
            size = CHUNK_KEYS if len(keys) >= 2 * CHUNK_KEYS else len(keys)
            parts = [keys[at : at + size] for at in range(0, len(keys), size)]
            self._chunks[index : index + 1] = [{key: chunk[key] for key in part} for part in parts]
            self._starts[index + 1 : index + 1] = keys[size::size]
