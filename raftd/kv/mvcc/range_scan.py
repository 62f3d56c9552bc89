"""Counts and iterates over the keys of a range at one revision.

The cost is proportional to what is returned: keys are counted by blocks. A past revision is read as the
current one, corrected by the changes since. If the store has had many more changes than the range has keys,
the versions of those keys are scanned instead.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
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
    NO_REVISION_KEY,
    REVISIONS,
    KeyRow,
    change_of,
    key_of,
    live_revision_key,
    main_and_sub,
    parsed,
    previous_of,
    revision_key_of,
)
from raftd.shared import bulk
from raftd.shared.etcd.key_ranges import KeyRange

Row = tuple[bytes, KeyRow]
"""A row of `keys`: the encoded key and the version's metadata."""
Columns = tuple[Sequence[bytes], Sequence[KeyRow]]
"""A batch of rows, as one sequence of keys and one of values."""

CHANGES_MAX: Final = 100_000
"""The most changes since a past revision that are scanned to correct the current one."""
CHANGES_PER_ROW: Final = 4
"""Scanning this many changes costs about as much as finding one key's version in the history."""
SKIPPED_KEYS_MAX: Final = 20_000
"""The most keys that are skipped to derive a page's count from that of an earlier page."""
SEARCHED_CHANGES_MAX: Final = 1024
"""Changes that are searched for the newest or oldest keys, before falling back to a sort of all keys."""


class _Changed(NamedTuple):
    """A key that has changed since the revision being read."""

    old_revision_key: bytes
    """Its revision key at that revision; NO_REVISION_KEY if it did not exist."""
    exists: bool


class _Strategy(Enum):
    """Where the rows of a scan come from."""

    CURRENT = auto()
    """The table `keys`: nothing in the range has changed since the revision."""
    CORRECTED = auto()
    """The same, with the changed keys set back."""
    ALL_VERSIONS = auto()
    """The history of each key."""


class RangeScan:
    """A scan of etcd's (key, range_end) at `revision`, which must come from `View.readable`. `is_page` means
    that only the first few keys are needed."""

    def __init__(
        self, view: View, key: bytes, range_end: bytes, revision: int, counts: CountCache, *, is_page: bool
    ) -> None:
        self._view = view
        self._key = key
        self._range_end = range_end
        self._revision = revision
        self._keys = interval(key, range_end)
        """None for a single key."""
        self._counts = counts
        self._known_count: int | None = None
        self._changed: dict[bytes, _Changed] = {}
        """For the strategy CORRECTED: the keys that have changed since `revision`."""
        self._strategy = _Strategy.CURRENT if revision == view.revision else self._plan_past_scan(is_page)
        self._single = list(self._rows()) if self._keys is None else []
        """The row of a single-key range, if the key exists."""

    def _plan_past_scan(self, is_page: bool) -> _Strategy:
        """Choose the strategy for a past revision, and gather what it needs."""
        if self._keys is None:
            return _Strategy.ALL_VERSIONS
        self._known_count = self._count_from_before(self._keys)
        if is_page and self._known_count is not None:
            return _Strategy.ALL_VERSIONS  # of a few keys
        changed = self._changes_since(self._keys)
        if changed is None:
            return _Strategy.ALL_VERSIONS
        self._changed = changed
        return _Strategy.CORRECTED if changed else _Strategy.CURRENT

    def count(self) -> int:
        if self._keys is None:
            return len(self._single)
        found = self._known_count
        if found is None and self._strategy is not _Strategy.ALL_VERSIONS:
            found = key_encoding.count(self._view.reader, *self._keys, self._view.has_links)
            if found is not None:
                found += sum(
                    (change.old_revision_key != NO_REVISION_KEY) - change.exists
                    for change in self._changed.values()
                )
        if found is None:
            found = sum(1 for _ in self._view.revision_keys(self._key, self._range_end, self._revision))
        if self._revision < self._view.revision:
            self._counts.note(self._revision, *self._keys, found)
        return found

    def rows(self, backwards: bool = False) -> Iterator[Row]:
        """Yield the rows in ascending or descending key order."""
        if self._keys is None:
            return iter(self._single)
        if backwards:
            if self._strategy is _Strategy.CURRENT and self._are_short():
                return key_encoding.walk_back(self._view.reader, *self._keys)
            return bulk.backwards(self._rows())
        return self._rows()

    def _are_short(self) -> bool:
        return self._keys is not None and self._view.are_short(self._keys)

    def _rows(self) -> Iterator[Row]:
        if self._strategy is _Strategy.CURRENT:
            return self._view.live(self._key, self._range_end)
        if self._strategy is _Strategy.ALL_VERSIONS or not self._are_short():
            return self._rows_at(self._view.revision_keys(self._key, self._range_end, self._revision))
        return chain.from_iterable(starmap(zip, self._corrected(self._changed)))

    def columns(self) -> Iterator[Columns]:
        """Like `rows`, in batches."""
        if self._keys is not None and self._strategy is _Strategy.CURRENT:
            return key_encoding.columns(self._view.reader, *self._keys, self._view.has_links)
        if self._strategy is _Strategy.CORRECTED and self._are_short():
            return self._corrected(self._changed)
        return in_columns(self.rows())

    def _corrected(self, since: Mapping[bytes, _Changed]) -> Iterator[Columns]:
        """Yield the current rows, with the changed ones replaced by their old versions. Most batches contain
        no changed row."""
        assert self._keys is not None
        changed = {
            key_encoding.find(self._view.reader, key): change.old_revision_key
            for key, change in since.items()
        }
        then = [
            (encoded_key, revision_key)
            for encoded_key, revision_key in sorted(changed.items())
            if revision_key != NO_REVISION_KEY
        ]
        merged = 0
        for encoded_keys, key_rows in key_encoding.columns(self._view.reader, *self._keys, has_links=False):
            up_to = bisect_right(then, encoded_keys[-1], merged, key=itemgetter(0))
            if up_to == merged and changed.keys().isdisjoint(encoded_keys):
                yield encoded_keys, key_rows
            else:
                unchanged = [
                    (row, live)
                    for row, live in zip(encoded_keys, key_rows, strict=True)
                    if row not in changed
                ]
                others = self._rows_at(iter([revision_key for _, revision_key in then[merged:up_to]]))
                yield from in_columns(merge(unchanged, others))
            merged = up_to
        yield from in_columns(self._rows_at(iter([revision_key for _, revision_key in then[merged:]])))

    def _count_from_before(self, keys: KeyRange) -> int | None:
        """Derive the count from the cached count of a range that started shortly before, if there is one."""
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
        between = self._view.revision_keys(start, keys.start, self._revision)
        passed = sum(1 for _ in islice(between, SKIPPED_KEYS_MAX))
        return count - passed if passed < SKIPPED_KEYS_MAX else None

    def by_revision(self, limit: int, newest_first: bool) -> list[Row] | None:
        """Return the `limit` most or least recently modified rows, in that order, with ties in key order.
        Return None if they are not found among the changes that are searched."""
        if self._revision != self._view.revision:
            return None
        found: list[Row] = []
        together: list[tuple[bytes, Row]] = []
        main = 0
        most = min(SEARCHED_CHANGES_MAX, self.count())  # beyond that, sorting all keys is as fast
        changes = self._view.reader.scan(REVISIONS, b"", None, newest_first)
        for number, (revision_key, version) in enumerate(changes):
            if number == most:
                return None
            its_main, _ = main_and_sub(revision_key)
            if its_main != main:
                main = its_main
                found += [row for _, row in sorted(together)]
                together = []
                if len(found) >= limit:
                    return found[:limit]
            key = key_of(version)
            if key == self._key if self._keys is None else self._keys.holds(key):
                together += [
                    (key, (row, live))
                    for row, live in self._view.live(key, b"")
                    if live_revision_key(live) == revision_key
                ]
        return found + [row for _, row in sorted(together)]

    def _changes_since(self, keys: KeyRange) -> dict[bytes, _Changed] | None:
        """Return the keys of the range that have changed since the revision; None if the store has had more
        changes than the range has rows, so that the history of its own keys is the shorter way."""
        reader, at_least = self._view.reader, self._view.revision - self._revision
        if at_least > CHANGES_MAX:
            return None
        live = key_encoding.count(reader, *keys, self._view.has_links)
        most = CHANGES_MAX if live is None else min(CHANGES_MAX, CHANGES_PER_ROW * (live + 1))
        # A range may have few keys but a long history, which is counted only as far as it matters.
        anchors = key_encoding.walk(reader, key_encoding.HISTORY, *keys)
        changes = reader.scan(REVISIONS, revision_key_of(self._revision + 1, 0), None)
        found: dict[bytes, _Changed] = {}
        for number, (_, version) in enumerate(changes, 1):
            while max(number, at_least) > most:
                if most >= CHANGES_MAX or next(anchors, None) is None:
                    return None
                most += CHANGES_PER_ROW
            key = key_of(version)
            if keys.holds(key):
                first = found.get(key)
                old_revision_key = previous_of(version) if first is None else first.old_revision_key
                found[key] = _Changed(old_revision_key, change_of(version) != DELETED)
        return found

    def _rows_at(self, revision_keys: Iterator[bytes]) -> Iterator[Row]:
        """Yield the rows that `keys` held for the versions with these revision keys."""
        while part := list(islice(revision_keys, ROWS_IN_COLUMNS)):
            for revision_key, version in zip(part, self._view.reader.get_all(REVISIONS, part), strict=True):
                kv = parsed(version)
                encoded_key = key_encoding.find(self._view.reader, kv.key)
                assert encoded_key is not None, (
                    f"table {REVISIONS} has a key without a path at {revision_key.hex()}"
                )
                main, sub = main_and_sub(revision_key)
                yield encoded_key, (kv.create_revision, main, sub, kv.version, kv.lease)
