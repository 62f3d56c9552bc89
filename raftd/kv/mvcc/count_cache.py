"""Remembers of older revisions how many keys ranges had, and since which ones very much has changed."""

from typing import Final

COUNTS_KEPT: Final = 256


class CountCache:
    """For whoever reads page after page: not all keys need be counted each time. Several threads use it: each
    method changes the dictionary by one call that cannot be interrupted."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, bytes | None], tuple[bytes, int]] = {}
        """By revision and end: the start, and the number of keys from there on."""
        self.far_revision = 0
        """Since this one, and each before it, there were more changes than are looked through."""

    def find(self, revision: int, end: bytes | None) -> tuple[bytes, int] | None:
        """Return the start of the last range with this end, and how many keys it had."""
        return self._known.get((revision, end))

    def note(self, revision: int, start: bytes, end: bytes | None, count: int) -> None:
        if len(self._known) >= COUNTS_KEPT:
            self._known.clear()
        self._known[revision, end] = start, count
