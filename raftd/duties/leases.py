"""Lease expiry on the leader: counts down TTLs, renews leases, and revokes the expired ones.

A new leader loads all leases once its no-op is applied. It gives each its full TTL plus an election timeout,
because it cannot know which ones its predecessor renewed. A renewal is acknowledged only after a heartbeat
round that started after it arrived, since otherwise another node might be leading and counting down without
it. Leases are revoked by a log command that names this term and is void in any other. So a lease may expire
late, but never early.
"""

from collections.abc import Sequence
from typing import Final

import trio

from raftd.core.messages import Entry, EntryKind
from raftd.duties.lease_countdown import LeaseCountdown
from raftd.kv.applied import Applied
from raftd.kv.schema.lease_rows import Lease, LeaseChange
from raftd.kv.schema.log_entry import Kind, single
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.node.read import Budget, Cost, Read, read_nothing, run_read
from raftd.shared.errors import Status
from raftd.shared.limits import RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.pb import session_pb2

log = get_logger()

MAX_EXPIRED_LEASES: Final = 256
"""Leases revoked by one command, and heap entries examined between two yields."""


class Leases:
    """`_clock` is the countdown for `_term`. Changes applied between the term's no-op and the end of loading
    are buffered in `_buffered` and replayed afterwards; a change that was also loaded is harmless.

    After an unexpected error the countdown is loaded again, and inherits from the `_discarded` one.
    """

    def __init__(self, node: Node, election_timeout_ms: int) -> None:
        self._node = node
        self._grace_ms = election_timeout_ms
        self._term = 0
        self._clock: LeaseCountdown | None = None
        self._discarded: LeaseCountdown | None = None
        self._loads = 0
        """Counts the requests for loading, so that a load which began before the last one is not used."""
        self._buffered: list[LeaseChange] = []
        self._changed = trio.Event()
        node.follow(self._on_applied, self._rebuild)

    async def run(self) -> None:
        """Run until cancelled. Store errors propagate and stop the node."""
        self._load_again()  # a failure may have left the countdown half changed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_when_leading)
            nursery.start_soon(self._expire_when_leading)
            nursery.start_soon(self._watch_leadership)

    # For this node's services, and for calls forwarded by other nodes.

    async def times(self, ids: Sequence[int], *, renew: bool, deadline: float) -> list[int] | None:
        """Return seconds for each id: with `renew`, the restarted TTL, or 0 for an unknown lease; otherwise
        the remaining time, or -1. Return None if this node is not the leader throughout. Raises Status at the
        deadline."""
        term = self._node.term
        clock = await self._clock_when_loaded(term, deadline)
        if clock is None:
            return None
        # Confirm leadership first, or another leader may be counting down without this renewal.
        await run_read(self._node.read, Read(read_nothing, confirms_only=True, deadline=deadline))
        if clock is not self._clock_of(term):
            return None
        now_ms = self._node.cluster_time_ms()
        ask = clock.renew if renew else clock.remaining_s
        return [ask(lease_id, now_ms) for lease_id in ids]

    async def _clock_when_loaded(self, term: int, deadline: float) -> LeaseCountdown | None:
        node = self._node
        with trio.move_on_at(deadline):
            while node.is_leader and node.term == term:
                if (clock := self._clock_of(term)) is not None:
                    return clock
                await self._changed.wait()
        return None

    def _clock_of(self, term: int) -> LeaseCountdown | None:
        node = self._node
        return self._clock if node.is_leader and node.term == term == self._term else None

    # Tracking applied entries.

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        node = self._node
        if self._is_own_noop(entry):
            self._begin_term(entry.term)
        elif applied.lease_changes and self._term == node.term and node.is_leader:
            if self._clock is None:
                self._buffered += applied.lease_changes
            else:
                self._apply_changes(self._clock, applied.lease_changes)

    def _rebuild(self, entry: Entry, applied: Applied) -> None:
        if self._is_own_noop(entry):
            self._begin_term(entry.term)
        else:
            self._load_again()

    def _is_own_noop(self, entry: Entry) -> bool:
        return entry.kind is EntryKind.NOOP and self._node.is_leader and entry.term == self._node.term

    def _begin_term(self, term: int) -> None:
        self._term = term
        self._clock = self._discarded = None
        self._load_again()

    def _load_again(self) -> None:
        if self._clock is not None:
            self._clock, self._discarded = None, self._clock
        self._buffered = []
        self._loads += 1
        self._notify()

    def _apply_changes(self, clock: LeaseCountdown, changes: Sequence[LeaseChange]) -> None:
        due_ms = clock.due_at_ms()
        now_ms = self._node.cluster_time_ms()
        for change in changes:
            clock.follow(change, now_ms)
        if clock.due_at_ms() != due_ms:
            self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    async def _load_when_leading(self) -> None:
        node = self._node
        while True:
            changed, loads = self._changed, self._loads
            if self._clock is not None or not (node.is_leader and node.term == self._term):
                await changed.wait()
                continue
            clock = await self._load()
            if clock is not None and loads == self._loads:
                self._apply_changes(clock, self._buffered)
                self._clock, self._discarded, self._buffered = clock, None, []
                self._notify()

    async def _load(self) -> LeaseCountdown | None:
        """Load all leases into a countdown, from a state that includes this term's no-op. Return None on
        failure."""
        loaded: list[LeaseCountdown] = []
        now_ms, discarded = self._node.cluster_time_ms(), self._discarded

        def load(reader: Reader, budget: Budget) -> bytes:
            clock = LeaseCountdown(self._node.state_machine.leases(reader), now_ms, self._grace_ms)
            if discarded is not None:
                clock.inherit(discarded)
            loaded.append(clock)
            return b""

        try:
            await run_read(self._node.read, Read(load, cost=Cost.SCAN, internal=True))
        except Status as refused:
            log.warning("the leases could not be read yet", reason=str(refused))
            await trio.sleep(RETRY_S)
            return None
        # No lease could be renewed while loading, so add that time. Cluster time may go back in a new term.
        loaded[0].postpone(max(0, self._node.cluster_time_ms() - now_ms))
        return loaded[0]

    async def _watch_leadership(self) -> None:
        while True:
            changed = self._node.soft_state_changed
            self._notify()
            await changed.wait()

    # Expiry.

    async def _expire_when_leading(self) -> None:
        node = self._node
        while True:
            changed = self._changed
            clock = self._clock_of(self._term)
            due_ms = clock.due_at_ms() if clock is not None else None
            if clock is None or due_ms is None:
                await changed.wait()
                continue
            now_ms = node.cluster_time_ms()
            if due_ms > now_ms:
                with trio.move_on_after((due_ms - now_ms) / 1000):
                    await changed.wait()
                continue
            due = clock.take_due(now_ms, MAX_EXPIRED_LEASES)
            if due:
                await self._expire(clock, due, self._term)
            else:
                await trio.lowlevel.checkpoint()

    async def _expire(self, clock: LeaseCountdown, due: Sequence[Lease], term: int) -> None:
        expiry = session_pb2.LeaseExpiry(term=term)
        for lease in due:
            expiry.leases.add(id=lease.id, grant=lease.grant)
        command = single(Kind.LEASE_EXPIRE, expiry.SerializeToString())
        try:
            if isinstance(await execute(self._node, command), Refusal):
                with trio.move_on_after(RETRY_S):
                    await self._node.soft_state_changed.wait()
            else:
                log.info("leases expired", count=len(due))
                due = ()
        finally:
            clock.put_back(due, self._node.cluster_time_ms())
