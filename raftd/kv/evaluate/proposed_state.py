"""The keys as they will be after the leader's last entry: the applied state, plus the write sets in flight.

`raftd.kv.evaluate.evaluator` owns this state, on the Trio thread. The evaluator stops while a deferred
command that may change keys is unapplied, so write sets are all that the applied state can lack.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from itertools import chain
from operator import attrgetter
from typing import Final

from raftd.kv.mvcc.store import View
from raftd.kv.schema.version_rows import KeyRow, Version, version_of
from raftd.kv.schema.write_batch import Change
from raftd.shared.etcd.key_ranges import KeyRange, range_of, range_with

TURN_READ_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes of applied values that the leader looks up in one turn: about 5 ms. Once half of this budget
is used, further groups wait for the next turn. If one group uses up the other half too, the rest of that
group is deferred."""
LOOKUPS_PER_VIEW: Final = 64
"""After this many lookups, the view is requested again, because the page cache may have turned out to be
cold."""
SHORT_RANGE_KEYS_MAX: Final = 128
SCAN_ROWS_MAX: Final = 512
"""A range with more keys, or a scan that touches more rows, such as tombstones, is left to apply time."""
SCANNED_ROW_BYTES: Final = 3072
"""What a scanned row costs in the turn's budget. Every `CHANGES_PER_ROW` changes in flight cost as much as
one row."""
CHANGES_PER_ROW: Final = 16

Attempt = Callable[[int, Callable[[], None]], int | None]
"""Runs a read of the applied state, and returns how many rows the read has touched. Returns None if the read
was stopped because it exceeded the given number of rows, or had to wait for the disk."""

_ABSENT: Final = Version()
_revision_of: Final[Callable[[Change], int]] = attrgetter("revision")


def _unmetered(rows_max: int, work: Callable[[], None]) -> int | None:
    work()
    return 0


class ProposedState:
    """The changes in flight, laid over the applied state. Changes must be added in revision order. Raft's
    limit on unapplied entries bounds their number."""

    def __init__(self, applied_view: Callable[[], View | None], attempt: Attempt = _unmetered) -> None:
        """`applied_view` returns the applied state, or None if it cannot be read now."""
        self._applied_view = applied_view
        self._attempt = attempt
        self._view: View | None = None
        self._versions: dict[bytes, Version] = {}
        """The latest versions of the keys in `_indexed`."""
        self._indexed: deque[Change] = deque()
        self._unindexed: list[Change] = []
        """The changes since the last lookup. A workload of plain puts makes no lookups, so its changes are
        never indexed."""
        self._read_bytes = self._view_lookups = 0

    def begin_turn(self) -> None:
        """Renew the budget for lookups."""
        self._read_bytes = 0

    @property
    def has_capacity(self) -> bool:
        """True if the turn's budget suffices for another group."""
        return self._read_bytes <= TURN_READ_BYTES_MAX // 2

    def add(self, changes: list[Change]) -> None:
        """Add the write set of an evaluated command."""
        self._unindexed += changes

    def on_applied(self, revision: int) -> None:
        """Drop the changes up to `revision`, which the applied state has now."""
        del self._unindexed[: bisect_right(self._unindexed, revision, key=_revision_of)]
        while self._indexed and self._indexed[0].revision <= revision:
            change = self._indexed.popleft()
            if self._versions[change.key].mod_revision == change.revision:
                del self._versions[change.key]

    def clear(self) -> None:
        self._versions.clear()
        self._indexed.clear()
        self._unindexed.clear()

    def begin_lookups(self) -> bool:
        """Return True if the lookups below may be called now. `end_lookups` must follow."""
        if self._read_bytes > TURN_READ_BYTES_MAX:
            return False
        if self._view is None or self._view_lookups >= LOOKUPS_PER_VIEW:
            self._view, self._view_lookups = self._applied_view(), 0
        self._view_lookups += 1
        return self._view is not None

    def end_lookups(self) -> None:
        self._view = None

    def version(self, key: bytes) -> Version:
        """Return the live version of a key."""
        assert self._view is not None
        if self._unindexed:
            self._index_new_changes(self._view)
        version = self._versions.get(key)
        if version is not None:
            return version
        key_value = self._view.get(key)
        if key_value is None:
            return _ABSENT
        version = version_of(key_value)
        self._read_bytes += len(version.value)
        return version

    def has_lease(self, lease: int) -> bool:
        """Return True if a lease certainly exists. The result may be False for a lease whose grant is still
        in flight."""
        assert self._view is not None
        return self._view.lease_exists(lease)

    def version_after(self, change: Change) -> Version:
        """Return the version that a change would create if it were added now."""
        assert self._view is not None
        self._index_new_changes(self._view)
        return self._version_created_by(change, self._view)

    def short_range(self, key: bytes, range_end: bytes, changes: list[Change]) -> dict[bytes, KeyRow] | None:
        """Return the keys that a range would have after `changes`, with their metadata; None if the range has
        too many keys."""
        assert self._view is not None
        view, keys = self._view, range_of(key, range_end)
        self._index_new_changes(view)
        key_rows = self._scan(lambda: view.few_rows(key, range_end, SHORT_RANGE_KEYS_MAX))
        if key_rows is None:
            return None
        newer = [(found, version) for found, version in self._versions.items() if keys.holds(found)]
        newer += [
            (change.key, self._version_created_by(change, view))
            for change in changes
            if keys.holds(change.key)
        ]
        for found, latest in newer:
            if latest.version:
                key_rows[found] = latest.create_revision, latest.mod_revision, 0, latest.version, latest.lease
            else:
                key_rows.pop(found, None)
        return key_rows if len(key_rows) <= SHORT_RANGE_KEYS_MAX else None

    def is_lease_within(self, lease: int, ranges: list[KeyRange]) -> bool:
        """Return True if all keys of a lease certainly lie within these merged ranges. Keys that changes in
        flight detach from the lease still count. This method calls `begin_lookups` itself."""
        if not self.begin_lookups():
            return False
        view = self._view
        assert view is not None
        attached = [change.key for change in chain(self._indexed, self._unindexed) if change.lease == lease]
        return bool(self._scan(lambda: view.is_lease_within(lease, ranges))) and all(
            range_with(ranges, key) is not None for key in attached
        )

    def _scan[T](self, work: Callable[[], T]) -> T | None:
        """Return `work()`, or None if it would hold up the event loop."""
        results: list[T] = []
        rows = self._attempt(SCAN_ROWS_MAX, lambda: results.append(work()))
        in_flight_rows = (len(self._indexed) + len(self._unindexed)) // CHANGES_PER_ROW
        self._read_bytes += SCANNED_ROW_BYTES * ((SCAN_ROWS_MAX if rows is None else rows) + in_flight_rows)
        return None if rows is None else results[0]

    def _index_new_changes(self, view: View) -> None:
        """Move the changes from `_unindexed` to `_indexed`, and record the versions that they create."""
        done = 0
        try:
            for change in self._unindexed:
                self._versions[change.key] = self._version_created_by(change, view)
                self._indexed.append(change)
                done += 1
        finally:
            del self._unindexed[:done]

    def _version_created_by(self, change: Change, view: View) -> Version:
        """Return the version that a change creates."""
        if change.value is None:
            return Version(mod_revision=change.revision)
        created = count = 0
        if (before := self._versions.get(change.key)) is not None:
            created, count = before.create_revision, before.version
        elif (row := next(view.live(change.key, b""), None)) is not None:
            _, (created, _, _, count, _) = row
        return Version(created or change.revision, change.revision, count + 1, change.value, change.lease)
