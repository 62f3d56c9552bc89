"""The leader's countdown of each lease's remaining time. It has no clock or timer of its own.

The caller passes in cluster time in milliseconds, which does not advance while there is no leader. A renewal
only updates the lease's deadline. The heap keeps the old deadline, and the lease is reinserted when the old
deadline is reached. So a hundred thousand idle leases cost nothing, and a renewal costs one dictionary
lookup. `raftd.duties.leases` keeps a countdown while its node is the leader.

A lease is *long* if its TTL exceeds SHORT_TTL_MAX_S. The leader records the renewals of long leases in the
log, in *checkpoints*, so that an election does not give them their full TTL again.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

from raftd.kv.schema.lease_rows import SHORT_TTL_MAX_S, Lease, LeaseChange
from raftd.shared.tasks.timer_heap import TimerHeap

RENEWAL_WINDOW_MS: Final = 30_000
"""A new leader assumes that a long lease was renewed this long after its last recorded renewal. So the
renewals within that window need not be recorded."""

_Timer = tuple[int, int, int]
"""A deadline, a lease's id, and its `Lease.grant`: the number that tells apart successive leases with the
same id."""


class _Countdown:
    __slots__ = ("deadline_ms", "is_expired", "lease", "recorded_ms")

    def __init__(self, lease: Lease, deadline_ms: int) -> None:
        self.lease = lease
        self.deadline_ms = deadline_ms
        self.recorded_ms = lease.renewed_ms
        """The log is known to have a renewal at this time or a later one."""
        self.is_expired = False
        """True once its revocation has been proposed, after which it cannot be renewed."""

    def is_unrecorded(self, now_ms: int) -> bool:
        is_recorded = self.recorded_ms is not None and now_ms <= self.recorded_ms + RENEWAL_WINDOW_MS
        return not is_recorded and self.lease.is_long and not self.is_expired


class LeaseCountdown:
    """The deadlines of all leases. Invariant: every unexpired lease is in the heap exactly once, with its
    deadline or an earlier time."""

    def __init__(
        self, leases: Iterable[Lease], now_ms: int, grace_ms: int, first_checkpoint_ms: int | None = None
    ) -> None:
        """Start each lease's countdown at the latest time at which an earlier leader may have renewed it, and
        add `grace_ms`. That time is now for a short lease, and for every lease until the first checkpoint
        exists."""
        self._countdowns: dict[int, _Countdown] = {}
        timers: list[_Timer] = []
        self._long_leases = 0
        for lease in leases:  # all renewals wait for this loop, so it avoids calls
            lease_id, ttl_s, grant, recorded_ms = lease
            renewed_ms = now_ms
            if ttl_s > SHORT_TTL_MAX_S:
                self._long_leases += 1
                recorded_ms = first_checkpoint_ms if recorded_ms is None else recorded_ms
                if recorded_ms is not None and recorded_ms + RENEWAL_WINDOW_MS < now_ms:
                    renewed_ms = recorded_ms + RENEWAL_WINDOW_MS
            deadline_ms = renewed_ms + ttl_s * 1000 + grace_ms
            self._countdowns[lease_id] = _Countdown(lease, deadline_ms)
            timers.append((deadline_ms, lease_id, grant))
        # A bound method would create a reference cycle, which would keep all leases in memory until the next
        # full garbage collection.
        self._is_active = partial(_is_active, self._countdowns)
        self._heap = TimerHeap[_Timer](self._is_active, timers)

    def __len__(self) -> int:
        return len(self._countdowns)

    @property
    def has_long_leases(self) -> bool:
        return self._long_leases > 0

    def inherit(self, earlier: LeaseCountdown) -> None:
        """Take over the deadlines from an earlier countdown of the same term, even if an error has left it
        inconsistent. Only the earlier countdown knows for which leases a revocation may have been
        proposed."""
        for lease_id, countdown in self._countdowns.items():
            known = earlier._countdowns.get(lease_id)
            if known is not None and known.lease.grant == countdown.lease.grant:
                countdown.deadline_ms, countdown.is_expired = known.deadline_ms, known.is_expired
        timers = [
            (countdown.deadline_ms, lease_id, countdown.lease.grant)
            for lease_id, countdown in self._countdowns.items()
        ]
        self._heap = TimerHeap(self._is_active, timers)

    def postpone(self, by_ms: int) -> None:
        """Extend all deadlines by `by_ms`."""
        for countdown in self._countdowns.values():
            countdown.deadline_ms += by_ms

    def follow(self, change: LeaseChange, now_ms: int) -> None:
        """Record that a lease was granted or revoked. Replaying known changes in order is harmless."""
        lease = change.lease
        known = self._countdowns.get(lease.id)
        if not change.granted:
            if known is not None and known.lease.grant == lease.grant:
                del self._countdowns[lease.id]
                self._long_leases -= lease.is_long
                self._heap.on_cancelled()
        elif known is None or known.lease.grant < lease.grant:
            self._long_leases += lease.is_long - (known is not None and known.lease.is_long)
            deadline_ms = now_ms + _ttl_ms(lease)
            self._countdowns[lease.id] = _Countdown(lease, deadline_ms)
            self._heap.push((deadline_ms, lease.id, lease.grant))

    def renew(self, lease_id: int, now_ms: int) -> int:
        """Restart the lease's countdown and return its TTL in seconds, or 0 if there is no such lease."""
        countdown = self._countdowns.get(lease_id)
        if countdown is None or countdown.is_expired:
            return 0
        countdown.deadline_ms = max(countdown.deadline_ms, now_ms + _ttl_ms(countdown.lease))
        return countdown.lease.ttl_s

    def unrecorded(self, lease_ids: Iterable[int], now_ms: int) -> list[int]:
        """Return the leases among `lease_ids` whose renewal at `now_ms` needs a checkpoint, because a new
        leader would not assume so late a renewal."""
        return [
            lease_id
            for lease_id in dict.fromkeys(lease_ids)
            if (countdown := self._countdowns.get(lease_id)) is not None and countdown.is_unrecorded(now_ms)
        ]

    def any_unrecorded(self, now_ms: int, limit: int) -> list[int]:
        """Like `unrecorded`, but search all leases, and return at most `limit`."""
        found = (
            countdown.lease.id for countdown in self._countdowns.values() if countdown.is_unrecorded(now_ms)
        )
        return list(islice(found, limit))

    def on_recorded(self, lease_ids: Iterable[int], renewed_ms: int) -> None:
        """Note that a checkpoint with these leases, proposed at `renewed_ms` or later, has been applied."""
        for lease_id in lease_ids:
            if (countdown := self._countdowns.get(lease_id)) is not None:
                countdown.recorded_ms = renewed_ms

    def remaining_s(self, lease_id: int, now_ms: int) -> int:
        """Return the whole seconds that a lease has left, or -1 if there is no such lease."""
        countdown = self._countdowns.get(lease_id)
        if countdown is None or countdown.is_expired:
            return -1
        return max(0, (countdown.deadline_ms - now_ms) // 1000)

    def due_at_ms(self) -> int | None:
        """Return a lower bound for the next expiry; None if there are no leases."""
        return self._heap.peek()[0] if self._heap else None

    def take_due(self, now_ms: int, limit: int) -> Sequence[Lease]:
        """Mark due leases as expired and return them, examining at most `limit` heap entries. They stay known
        until they are revoked."""
        due = []
        for _ in range(limit):
            if not self._heap or self._heap.peek()[0] > now_ms:
                break
            _, lease_id, grant = timer = self._heap.pop()
            if not self._is_active(timer):
                continue
            countdown = self._countdowns[lease_id]
            if countdown.deadline_ms > now_ms:
                self._heap.push((countdown.deadline_ms, lease_id, grant))
            else:
                countdown.is_expired = True
                due.append(countdown.lease)
        return due

    def put_back(self, leases: Sequence[Lease], now_ms: int) -> None:
        """Requeue leases whose revocation failed, to be due again at `now_ms`. They stay expired."""
        for lease in leases:
            countdown = self._countdowns.get(lease.id)
            if countdown is not None and countdown.lease.grant == lease.grant:
                self._heap.push((now_ms, lease.id, lease.grant))


def _is_active(countdowns: dict[int, _Countdown], timer: _Timer) -> bool:
    _, lease_id, grant = timer
    return lease_id in countdowns and countdowns[lease_id].lease.grant == grant


def _ttl_ms(lease: Lease) -> int:
    return lease.ttl_s * 1000
