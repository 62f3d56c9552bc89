"""Counts and iterates over the keys of a range at one revision.

The cost is proportional to what is returned: keys are counted by blocks. A past revision is read as the
current one, corrected by the changes since. If the store has had many more changes than the range has keys,
the versions of those keys are scanned instead.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from heapq import merge
from itertools import chain, compress, islice, starmap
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


class _Changes(NamedTuple):
    """What has happened to a range since the revision being read."""

    old_revision_keys: dict[bytes, bytes]
    """Each changed key's revision key at that revision; NO_REVISION_KEY if the key did not exist then."""
    growth: int
    """How many more keys the range has now."""


_UNCHANGED: Final = _Changes(old_revision_keys={}, growth=0)


class _ScanBudget:
    """Decides whether scanning the store's changes is cheaper than reading the history of a range's keys."""

    def __init__(self, view: View, keys: KeyRange) -> None:
        live_count = key_encoding.count(view.reader, *keys, view.has_links)
        self._rows = CHANGES_MAX if live_count is None else live_count + 1
        """The range's rows in `keys` and `history`, as far as they have been counted."""
        self._anchors = key_encoding.walk(view.reader, key_encoding.HISTORY, *keys)

    def allows(self, changes: int) -> bool:
        """A range may have few keys but a long history, which is counted only as far as necessary."""
        if changes > CHANGES_MAX:
            return False
        needed_rows = (changes + CHANGES_PER_ROW - 1) // CHANGES_PER_ROW
        missing_rows = needed_rows - self._rows
        if missing_rows > 0:
            self._rows += len(list(islice(self._anchors, missing_rows)))
        return changes <= CHANGES_PER_ROW * self._rows


class _Strategy(Enum):
    """Where the rows of a scan come from."""

    CURRENT = auto()
    """The table `keys`: nothing in the range has changed since the revision."""
    CORRECTED = auto()
    """The table `keys`, with the changed keys set back to their old versions."""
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
        self._changes = _UNCHANGED
        """What the strategy CORRECTED undoes."""
        self._strategy = _Strategy.CURRENT if revision == view.revision else self._plan_past_scan(is_page)
        self._single_key_rows = list(self._rows()) if self._keys is None else []
        """The row of a single-key range, if the key exists."""

    def _plan_past_scan(self, is_page: bool) -> _Strategy:
        """Choose the strategy for a past revision, and gather what it needs."""
        if self._keys is None:
            return _Strategy.ALL_VERSIONS
        self._known_count = self._count_from_cache(self._keys)
        if is_page and self._known_count is not None:
            return _Strategy.ALL_VERSIONS  # a page needs the history of only a few keys
        changes = self._changes_since(self._keys)
        if changes is None:
            return _Strategy.ALL_VERSIONS
        self._changes = changes
        return _Strategy.CORRECTED if changes.old_revision_keys else _Strategy.CURRENT

    def count(self) -> int:
        if self._keys is None:
            return len(self._single_key_rows)
        total = self._known_count
        if total is None and self._strategy is not _Strategy.ALL_VERSIONS:
            total = key_encoding.count(self._view.reader, *self._keys, self._view.has_links)
            if total is not None:
                total -= self._changes.growth
        if total is None:
            total = sum(1 for _ in self._view.revision_keys(self._key, self._range_end, self._revision))
        if self._revision < self._view.revision:
            self._counts.note(self._revision, *self._keys, total)
        return total

    def rows(self, backwards: bool = False) -> Iterator[Row]:
        """Yield the rows in ascending or descending key order."""
        if self._keys is None:
            return iter(self._single_key_rows)
        if backwards:
            if self._strategy is _Strategy.CURRENT and self._are_short():
                return key_encoding.walk_back(self._view.reader, *self._keys)
            return bulk.backwards(self._rows())
        return self._rows()

    def _are_short(self) -> bool:
        return self._keys is not None and self._view.are_short(self._keys)

    def _rows(self) -> Iterator[Row]:
        if self._strategy is _Strategy.CURRENT and self._keys is None:
            return self._view.live(self._key, self._range_end)
        if self._strategy is _Strategy.CURRENT or self._is_correctable():
            return chain.from_iterable(starmap(zip, self.columns()))
        return self._rows_at(self._view.revision_keys(self._key, self._range_end, self._revision))

    def _is_correctable(self) -> bool:
        """Only the encodings of short keys sort like the keys, which `_corrected_columns` relies on."""
        return self._strategy is _Strategy.CORRECTED and self._are_short()

    def columns(self) -> Iterator[Columns]:
        """Like `rows`, in batches."""
        if self._keys is not None and self._strategy is _Strategy.CURRENT:
            return key_encoding.columns(self._view.reader, *self._keys, self._view.has_links)
        return self._corrected_columns() if self._is_correctable() else in_columns(self.rows())

    def _corrected_columns(self) -> Iterator[Columns]:
        """Yield the current rows, with the changed ones replaced by their old versions. Most batches contain
        no changed row."""
        assert self._keys is not None
        old_revision_keys = self._changes.old_revision_keys
        old_keys = sorted([key for key, old in old_revision_keys.items() if old != NO_REVISION_KEY])
        merged_count = 0
        for encoded_keys, key_rows in key_encoding.columns(self._view.reader, *self._keys, has_links=False):
            keys = key_encoding.short_keys(encoded_keys)
            merge_end = bisect_right(old_keys, keys[-1], merged_count)
            if merge_end == merged_count and old_revision_keys.keys().isdisjoint(keys):
                yield encoded_keys, key_rows
            else:
                is_unchanged = [key not in old_revision_keys for key in keys]
                unchanged = compress(zip(encoded_keys, key_rows, strict=True), is_unchanged)
                yield from in_columns(merge(unchanged, self._old_rows(old_keys[merged_count:merge_end])))
            merged_count = merge_end
        yield from in_columns(self._old_rows(old_keys[merged_count:]))

    def _old_rows(self, changed_keys: Sequence[bytes]) -> Iterator[Row]:
        return self._rows_at(map(self._changes.old_revision_keys.__getitem__, changed_keys))

    def _count_from_cache(self, keys: KeyRange) -> int | None:
        """Derive the count from the cached count of a range that started shortly before, if there is one."""
        if keys.end is not None and keys.end <= keys.start:
            return 0
        cached = self._counts.find(self._revision, keys.end)
        if cached is None:
            return None
        start, count = cached
        if start > keys.start:
            return None
        if start == keys.start:
            return count
        skipped_versions = self._view.revision_keys(start, keys.start, self._revision)
        skipped_count = sum(1 for _ in islice(skipped_versions, SKIPPED_KEYS_MAX))
        return count - skipped_count if skipped_count < SKIPPED_KEYS_MAX else None

    def by_revision(self, limit: int, newest_first: bool) -> list[Row] | None:
        """Return the `limit` most or least recently modified rows, in that order, with ties in key order.
        Return None if they are not found among the changes that are searched."""
        if self._revision != self._view.revision:
            return None
        rows: list[Row] = []
        same_revision: list[tuple[bytes, Row]] = []
        current_revision = 0
        searched_max = min(SEARCHED_CHANGES_MAX, self.count())  # beyond that, sorting all keys is as fast
        changes = self._view.reader.scan(REVISIONS, b"", None, newest_first)
        for number, (revision_key, version) in enumerate(changes):
            if number == searched_max:
                return None
            version_revision, _ = main_and_sub(revision_key)
            if version_revision != current_revision:
                current_revision = version_revision
                rows += [row for _, row in sorted(same_revision)]
                same_revision = []
                if len(rows) >= limit:
                    return rows[:limit]
            key = key_of(version)
            is_in_range = key == self._key if self._keys is None else self._keys.holds(key)
            if is_in_range:
                same_revision += [
                    (key, (row, live))
                    for row, live in self._view.live(key, b"")
                    if live_revision_key(live) == revision_key
                ]
        return rows + [row for _, row in sorted(same_revision)]

    def _changes_since(self, keys: KeyRange) -> _Changes | None:
        """Return what has happened to the range since the revision. Return None if the store has had so many
        changes that reading the history of the range's keys is faster."""
        budget = _ScanBudget(self._view, keys)
        if not budget.allows(self._view.revision - self._revision):  # each revision has at least one change
            return None
        start, end = keys
        old_revision_keys: dict[bytes, bytes] = {}
        scanned = growth = 0
        for _, versions in self._view.reader.scan_columns(
            REVISIONS, revision_key_of(self._revision + 1, 0), None
        ):
            scanned += len(versions)
            if not budget.allows(scanned):
                return None
            for version in versions:
                key = key_of(version)
                if start <= key and (end is None or key < end):
                    previous = previous_of(version)
                    old_revision_keys.setdefault(key, previous)
                    if previous == NO_REVISION_KEY:
                        growth += 1
                    if change_of(version) == DELETED:
                        growth -= 1
        return _Changes(old_revision_keys, growth)

    def _rows_at(self, revision_keys: Iterator[bytes]) -> Iterator[Row]:
        """Yield the rows that `keys` held for the versions with these revision keys."""
        while part := list(islice(revision_keys, ROWS_IN_COLUMNS)):
            for revision_key, version in zip(part, self._view.reader.get_all(REVISIONS, part), strict=True):
                kv = parsed(version)
                encoded_key = key_encoding.find(self._view.reader, kv.key)
                assert encoded_key is not None, (
                    f"table {REVISIONS} has a key without a path at {revision_key.hex()}"
                )
                revision, sub = main_and_sub(revision_key)
                yield encoded_key, (kv.create_revision, revision, sub, kv.version, kv.lease)
