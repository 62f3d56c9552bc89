"""The leader's duties for leases: it counts their time down, renews them, and has them revoked when it is
over.

A new leader reads all leases once the no-op of its term is applied, and gives each one its full time and an
election timeout more, because it cannot know which of them its predecessor has renewed. A renewal is answered
only after a round of heartbeats that began after the renewal arrived: until then another node may lead, and
count without it (hazard 38). Leases are revoked by a command in the log that names this term and is void in
any other. So a lease never ends early; it may end late.
"""

from collections.abc import Sequence

import trio

from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.duties.lease_countdown import LeaseCountdown
from raftd.kv.schema.lease_rows import Lease, LeaseChange
from raftd.kv.schema.log_entry import Applied, Kind, single
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.node.read import Budget, Cost, Read, read_nothing, run_read
from raftd.shared.errors import Status
from raftd.shared.log import get_logger
from raftd.shared.pb import session_pb2

log = get_logger()


class Leases:
    """`_clock` belongs to `_term`. Changes between the no-op of the term and the end of loading gather in
    `_gathered` and are taken up after the loaded leases; a change that both have does no harm."""

    def __init__(self, node: Node, election_timeout_ms: int) -> None:
        self._node = node
        self._grace_ms = election_timeout_ms
        self._term = 0
        self._clock: LeaseCountdown | None = None
        self._gathered: list[LeaseChange] = []
        self._changed = trio.Event()
        node.applied.append(self._follow)

    async def run(self) -> None:
        """Run until cancelled. Raises the errors of the store, which end the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_when_leading)
            nursery.start_soon(self._expire_when_leading)
            nursery.start_soon(self._watch_leadership)

    # For the services, here and through calls of other nodes.

    async def times(self, ids: Sequence[int], *, renew: bool, deadline: float) -> list[int] | None:
        """Return seconds for each id. With `renew`: the time that was granted and begins anew, or 0 if there
        is no such lease. Otherwise: the time left, or -1. Return None if this node does not lead, or no
        longer in the same term. Raises Status at the deadline."""
        term = self._node.raft.term
        clock = await self._clock_when_loaded(term, deadline)
        if clock is None:
            return None
        # Until this round is answered, another node may lead and count without this one.
        await run_read(self._node.read, Read(read_nothing, confirms_only=True, deadline=deadline))
        if clock is not self._clock_of(term):
            return None
        now_ms = self._node.cluster_time_ms()
        ask = clock.renew if renew else clock.remaining_s
        return [ask(lease_id, now_ms) for lease_id in ids]

    async def _clock_when_loaded(self, term: int, deadline: float) -> LeaseCountdown | None:
        node = self._node
        with trio.move_on_at(deadline):
            while node.leads and node.raft.term == term:
                if (clock := self._clock_of(term)) is not None:
                    return clock
                await self._changed.wait()
        return None

    def _clock_of(self, term: int) -> LeaseCountdown | None:
        node = self._node
        return self._clock if node.leads and node.raft.term == term == self._term else None

    # Following the log.

    def _follow(self, entry: Entry, applied: Applied) -> None:
        node = self._node
        if entry.kind is EntryKind.NOOP and node.leads and entry.term == node.raft.term:
            self._term = entry.term
            self._clock = None
            self._gathered = []
            self._ring()
        elif applied.lease_changes and self._term == node.raft.term and node.leads:
            if self._clock is None:
                self._gathered += applied.lease_changes
            else:
                self._take_up(self._clock, applied.lease_changes)

    def _take_up(self, clock: LeaseCountdown, changes: Sequence[LeaseChange]) -> None:
        due_ms = clock.due_at_ms()
        now_ms = self._node.cluster_time_ms()
        for change in changes:
            clock.follow(change, now_ms)
        if clock.due_at_ms() != due_ms:
            self._ring()

    def _ring(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    async def _load_when_leading(self) -> None:
        loaded_term = 0
        while True:
            changed = self._changed
            term = self._term
            if term == loaded_term:
                await changed.wait()
                continue
            clock = await self._load()
            if clock is None:
                continue
            loaded_term = term
            if self._term == term:
                self._take_up(clock, self._gathered)
                self._gathered = []
                self._clock = clock
                self._ring()

    async def _load(self) -> LeaseCountdown | None:
        """Return a clock with all leases, from a state that has the no-op of this term."""
        loaded: list[LeaseCountdown] = []
        now_ms = self._node.cluster_time_ms()

        def load(reader: Reader, budget: Budget) -> bytes:
            loaded.append(LeaseCountdown(self._node.state_machine.leases(reader), now_ms, self._grace_ms))
            return b""

        try:
            await run_read(self._node.read, Read(load, cost=Cost.SCAN, internal=True))
        except Status as refused:
            log.warning("the leases could not be read yet", reason=str(refused))
            await trio.sleep(config.EXPIRY_RETRY_S)
            return None
        # Meanwhile nobody could renew a lease, and some were granted. Time may go back in another term.
        loaded[0].postpone(max(0, self._node.cluster_time_ms() - now_ms))
        return loaded[0]

    async def _watch_leadership(self) -> None:
        while True:
            changed = self._node.soft_state_changed
            self._ring()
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
            due = clock.take_due(now_ms, config.MAX_EXPIRED_LEASES)
            if due:
                await self._expire(clock, due, self._term)
            else:
                await trio.lowlevel.checkpoint()

    async def _expire(self, clock: LeaseCountdown, due: Sequence[Lease], term: int) -> None:
        expiry = session_pb2.LeaseExpiry(term=term)
        for lease in due:
            expiry.leases.add(id=lease.id, grant=lease.grant)
        command = single(Kind.LEASE_EXPIRE, expiry.SerializeToString())
        answer = await execute(self._node, command)
        if isinstance(answer, Refusal):
            with trio.move_on_after(config.EXPIRY_RETRY_S):
                await self._node.soft_state_changed.wait()
            clock.put_back(due, self._node.cluster_time_ms())
        else:
            log.info("leases expired", count=len(due))
