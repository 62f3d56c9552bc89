"""A compact set of revision keys. A plain set would take 100 MB for each million."""

from collections.abc import Iterable
from typing import Final

_LOWEST_BYTE: Final = 7
"""The position of the main revision's lowest byte in a revision key."""


class RevisionSet:
    """Keys that differ only in the lowest byte of their main revision share one bitmap."""

    def __init__(self) -> None:
        self._bitmaps: dict[bytes, int] = {}

    def update(self, revision_keys: Iterable[bytes]) -> None:
        for revision_key in revision_keys:
            group = _group_of(revision_key)
            self._bitmaps[group] = self._bitmaps.get(group, 0) | 1 << revision_key[_LOWEST_BYTE]

    def __contains__(self, revision_key: bytes) -> bool:
        return bool(self._bitmaps.get(_group_of(revision_key), 0) >> revision_key[_LOWEST_BYTE] & 1)

    def isdisjoint(self, revision_keys: Iterable[bytes]) -> bool:
        return not self._bitmaps or not any(revision_key in self for revision_key in revision_keys)


def _group_of(revision_key: bytes) -> bytes:
    return revision_key[:_LOWEST_BYTE] + revision_key[_LOWEST_BYTE + 1 :]
