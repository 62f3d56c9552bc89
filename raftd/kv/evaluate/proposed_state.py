"""The keys as they will be after the leader's last entry: the applied state, plus the write sets in flight.

`raftd.kv.evaluate.evaluator` owns it, on the Trio thread. It evaluates nothing while a deferred command that
may change keys is unapplied, so write sets are all that the applied state can lack.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from raftd.kv.mvcc.store import View
from raftd.kv.schema.version_rows import Version, version_of
from raftd.kv.schema.write_set import Change

TURN_READ_BYTES_MAX: Final = 16 * 1024 * 1024
"""Bytes of applied values that the leader looks up in one turn: about 5 ms. After half of them, further
groups wait for the next turn. If one group uses up the other half too, the rest of it is deferred."""
LOOKUPS_PER_VIEW: Final = 64
"""After this many, the view is asked for again, because the lookups may have met a cold page cache."""

_ABSENT: Final = Version()
_revision_of: Final[Callable[[Change], int]] = attrgetter("revision")


class ProposedState:
    """Changes must be added in revision order. Raft's limit on unapplied entries bounds them."""

    def __init__(self, applied_view: Callable[[], View | None]) -> None:
        """`applied_view` returns the applied state, or None if it cannot be read now."""
        self._applied_view = applied_view
        self._view: View | None = None
        self._versions: dict[bytes, Version] = {}
        """The latest versions of the keys in `_indexed`."""
        self._indexed: deque[Change] = deque()
        self._unindexed: list[Change] = []
        """The changes since the last lookup. Plain puts need none, so they are never indexed."""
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
        """Return True if `version` and `has_lease` may be called now. `end_lookups` must follow."""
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
            self._index(self._view)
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
        """Return True if a lease certainly exists. False may be stale while its grant is in flight."""
        assert self._view is not None
        return self._view.lease_exists(lease)

    def _index(self, view: View) -> None:
        done = 0
        try:
            for change in self._unindexed:
                self._versions[change.key] = self._after(change, view)
                self._indexed.append(change)
                done += 1
        finally:
            del self._unindexed[:done]

    def _after(self, change: Change, view: View) -> Version:
        """Return the version that a change creates."""
        if change.value is None:
            return Version(mod_revision=change.revision)
        created = count = 0
        if (before := self._versions.get(change.key)) is not None:
            created, count = before.create_revision, before.version
        elif (row := next(view.live(change.key, b""), None)) is not None:
            _, (created, _, _, count, _) = row
        return Version(created or change.revision, change.revision, count + 1, change.value, change.lease)
