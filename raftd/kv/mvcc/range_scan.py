"""The keys of a range at one revision: how many there are, and their rows as table `keys` has or had them.

The cost follows from what is returned. Keys are counted in blocks. An older revision is read as the present
one, corrected by what has changed since; only if that is too much, all versions are walked.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain, islice, starmap
from operator import itemgetter
from typing import Final, NamedTuple

from raftd.kv.mvcc.count_cache import CountCache
from raftd.kv.mvcc.store import View, interval
from raftd.kv.schema import key_encoding
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, in_columns
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_PLACE,
    REVISIONS,
    Live,
    change_of,
    key_of,
    main_and_sub,
    parsed,
    place_in,
    place_of,
    previous_of,
)
from raftd.shared.etcd.key_ranges import KeyRange

Row = tuple[bytes, Live]
"""A row of `keys`: the physical key, and the numbers of the version."""
Columns = tuple[Sequence[bytes], Sequence[Live]]
"""Many of them."""

CHANGES_MAX: Final = 100_000
"""More changes since a revision are not looked through."""
KEYS_PASSED_MAX: Final = 20_000
"""Keys between two ranges of which the first has been counted."""
LOOKED_AT_BY_REVISION: Final = 1024
"""Changes among which the newest or oldest keys are looked for, before all keys are."""


class _Changed(NamedTuple):
    """A key that has changed since a revision."""

    place_then: bytes
    """NO_PLACE if the key was not there."""
    is_there: bool


class RangeScan:
    """The range of etcd's (key, range_end) at `revision`, which `View.readable` has returned. `is_page`: not
    many of its keys are wanted."""

    def __init__(
        self, view: View, key: bytes, range_end: bytes, revision: int, counts: CountCache, *, is_page: bool
    ) -> None:
        self._view = view
        self._key = key
        self._range_end = range_end
        self._revision = revision
        self._keys = interval(key, range_end)
        self._counts = counts
        self._known_count: int | None = None
        self._changed: dict[bytes, _Changed] | None = None
        """Keys that have changed since; None if all versions are to be walked."""
        self._single: list[Row] = []
        """What there is of a single key."""
        if revision == view.revision:
            self._changed = {}
        elif self._keys is not None:
            self._known_count = self._count_from_before(self._keys)
            if self._known_count is None or not is_page:
                self._changed = self._changes_since(self._keys)
        if self._keys is None:
            self._single = list(self._rows())

    def count(self) -> int:
        if self._keys is None:
            return len(self._single)
        found = self._known_count
        if found is None and self._changed is not None:
            found = key_encoding.count(self._view.reader, *self._keys, self._view.has_links)
            if found is not None:
                found += sum((it.place_then != NO_PLACE) - it.is_there for it in self._changed.values())
        if found is None:
            found = sum(1 for _ in self._view.places(self._key, self._range_end, self._revision))
        if self._revision < self._view.revision:
            self._counts.note(self._revision, *self._keys, found)
        return found

    def rows(self, backwards: bool = False) -> Iterator[Row]:
        """Yield the rows in the order of the keys, or from the last to the first."""
        if self._keys is None:
            return iter(self._single)
        if backwards:
            if self._changed == {} and not self._view.has_links:
                return key_encoding.walk_back(self._view.reader, *self._keys)
            return iter(list(self._rows())[::-1])
        return self._rows()

    def _rows(self) -> Iterator[Row]:
        if self._changed == {}:
            return self._view.live(self._key, self._range_end)
        if self._changed is None or self._view.has_links:
            return self._rows_at(self._view.places(self._key, self._range_end, self._revision))
        return chain.from_iterable(starmap(zip, self._corrected(self._changed)))

    def columns(self) -> Iterator[Columns]:
        """Yield what `rows` yields, many rows at a time."""
        if self._keys is not None and self._changed == {}:
            return key_encoding.columns(self._view.reader, *self._keys, self._view.has_links)
        if self._keys is not None and self._changed is not None and not self._view.has_links:
            return self._corrected(self._changed)
        return in_columns(self.rows())

    def _corrected(self, since: Mapping[bytes, _Changed]) -> Iterator[Columns]:
        """Yield the present rows, but for those that have changed `since` as they were. Most columns have
        none of these."""
        assert self._keys is not None
        changed = {key_encoding.find(self._view.reader, key): it.place_then for key, it in since.items()}
        then = [(physical, place) for physical, place in sorted(changed.items()) if place != NO_PLACE]
        merged = 0
        for physicals, lives in key_encoding.columns(self._view.reader, *self._keys, has_links=False):
            up_to = bisect_right(then, physicals[-1], merged, key=itemgetter(0))
            if up_to == merged and changed.keys().isdisjoint(physicals):
                yield physicals, lives
            else:
                unchanged = [
                    (row, live) for row, live in zip(physicals, lives, strict=True) if row not in changed
                ]
                others = self._rows_at(iter([place for _, place in then[merged:up_to]]))
                yield from in_columns(merge(unchanged, others))
            merged = up_to
        yield from in_columns(self._rows_at(iter([place for _, place in then[merged:]])))

    def _count_from_before(self, keys: KeyRange) -> int | None:
        """Return the count if a range that began at most a page before has been counted."""
        if keys.end is not None and keys.end <= keys.start:
            return 0
        known = self._counts.find(self._revision, keys.end)
        if known is None:
            return None
        start, count = known
        if start > keys.start:
            return None
        if start == keys.start:
            return count
        between = self._view.places(start, keys.start, self._revision)
        passed = sum(1 for _ in islice(between, KEYS_PASSED_MAX))
        return count - passed if passed < KEYS_PASSED_MAX else None

    def by_revision(self, limit: int, newest_first: bool) -> list[Row] | None:
        """Return the `limit` rows that were changed last or first, in that order, and of one revision in the
        order of their keys. None if they are not among the changes that are looked at."""
        if self._revision != self._view.revision:
            return None
        found: list[Row] = []
        together: list[tuple[bytes, Row]] = []
        main = 0
        changes = self._view.reader.scan(REVISIONS, b"", None, newest_first)
        for number, (place, version) in enumerate(changes):
            if number == LOOKED_AT_BY_REVISION:
                return None
            its_main, _ = main_and_sub(place)
            if its_main != main:
                main = its_main
                found += [row for _, row in sorted(together)]
                together = []
                if len(found) >= limit:
                    return found[:limit]
            key = key_of(version)
            if key == self._key if self._keys is None else self._keys.holds(key):
                together += [
                    (key, (row, live)) for row, live in self._view.live(key, b"") if place_in(live) == place
                ]
        return found + [row for _, row in sorted(together)]

    def _changes_since(self, keys: KeyRange) -> dict[bytes, _Changed] | None:
        """Return None if there are too many."""
        if self._revision <= self._counts.far_revision:
            return None
        changes = self._view.reader.scan(REVISIONS, place_of(self._revision + 1, 0), None)
        found: dict[bytes, _Changed] = {}
        for number, (_, version) in enumerate(changes):
            if number == CHANGES_MAX:
                self._counts.far_revision = max(self._revision, self._counts.far_revision)
                return None
            key = key_of(version)
            if keys.holds(key):
                first = found.get(key)
                place_then = previous_of(version) if first is None else first.place_then
                found[key] = _Changed(place_then, change_of(version) != DELETED)
        return found

    def _rows_at(self, places: Iterator[bytes]) -> Iterator[Row]:
        """Yield the rows that `keys` had for the versions at these places."""
        while part := list(islice(places, ROWS_IN_COLUMNS)):
            for place, version in zip(part, self._view.reader.get_all(REVISIONS, part), strict=True):
                kv = parsed(version)
                physical = key_encoding.find(self._view.reader, kv.key)
                assert physical is not None, f"table {REVISIONS} has a key without a path at {place.hex()}"
                main, sub = main_and_sub(place)
                yield physical, (kv.create_revision, main, sub, kv.version, kv.lease)
