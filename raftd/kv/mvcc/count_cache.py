"""Caches the key counts of ranges at past revisions, for pagination."""

from typing import Final

CAPACITY: Final = 256


class CountCache:
    """Saves recounting a range for every page. Thread-safe: each change is one atomic dictionary call."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, bytes | None], tuple[bytes, int]] = {}
        """Maps a revision and a range's end to the range's start and its number of keys."""

    def find(self, revision: int, end: bytes | None) -> tuple[bytes, int] | None:
        """Return the start and the key count of the last range that was counted with this revision and
        end."""
        return self._known.get((revision, end))

    def note(self, revision: int, start: bytes, end: bytes | None, count: int) -> None:
        if len(self._known) >= CAPACITY:
            self._known.clear()
        self._known[revision, end] = start, count
