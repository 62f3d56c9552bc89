"""Refuses writes that would exceed --quota-backend-bytes, before they enter the log.

The size of the data is known only after a flush, so the NOSPACE alarm lags behind the writes. That is precise
enough while the data is far from the quota. Near the quota, writes draw on a budget of half the remaining
room. When the budget is used up, writes wait while the tables are flushed and measured, and while a
compaction may still make room.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from raftd import config
from raftd.duties.alarms import Alarms
from raftd.duties.space_alarm import SPACE_CHECK_MIN_S, WRITE_STALL_S
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.shared.errors import Status
from raftd.shared.tasks.clock import current_time
from raftd.store import Space, Store

WRITE_OVERHEAD_BYTES: Final = 256
"""The estimated space that a write takes beyond its own size, as in etcd."""
UNMEASURED_DIVISOR: Final = 8
"""Up to the quota divided by this, plus the pending commands, may have been written without showing in a
measurement yet."""


async def flush_tables(node: Node) -> None:
    """Wait until every write that this node has answered or applied is counted in `Store.space`."""
    index = max(node.answered_index, node.tables.applied_index)
    read = Read(read_nothing, linearizable=False, min_applied_index=index, needs_flush=True, internal=True)
    with suppress(Status):
        await run_read(node.read, read)


class Quota:
    """This member's quota. A write's *cost* is its size plus WRITE_OVERHEAD_BYTES."""

    def __init__(self, node: Node, store: Store, alarms: Alarms) -> None:
        self._node = node
        self._store = store
        self._alarms = alarms
        self._alarm = alarms.space_alarm
        self._budget_bytes = 0
        self._measuring = trio.Lock()

    @property
    def left_bytes(self) -> int:
        """The room within the quota at the last measurement."""
        return self._alarm.quota_bytes - self._alarm.used_bytes

    @property
    def is_near(self) -> bool:
        """True if writes must pass `take` or `admit`."""
        return self.left_bytes < config.MAX_PENDING_BYTES + self._alarm.quota_bytes // UNMEASURED_DIVISOR

    def take(self, cost: int) -> bool:
        """Charge the budget and return True, if it covers this cost."""
        self._budget_bytes = min(self._budget_bytes, self.left_bytes // 2)
        if cost > self._budget_bytes:
            return False
        self._budget_bytes -= cost
        return True

    async def admit(self, costs: Sequence[int]) -> list[bool]:
        """Return for each write whether it fits; a write of cost 0 always does. The caller must submit the
        writes without awaiting anything else first, so that the next measurement counts them."""
        total, deadline = sum(costs), current_time() + WRITE_STALL_S
        if not total:
            return [True] * len(costs)
        async with self._measuring:
            if self.take(total):
                return [True] * len(costs)
            self._budget_bytes = 0
            try:
                space, room_bytes = await self._make_room(total, deadline)
            finally:
                self._alarm.wanted_bytes = 0
            fits = []
            for cost in costs:
                fits.append(not cost or cost <= room_bytes)
                room_bytes -= cost if fits[-1] else 0
            self._budget_bytes = room_bytes // 2
            if not all(fits):
                self._alarms.write_refused(space)
            return fits

    async def _make_room(self, cost: int, deadline: float) -> tuple[Space, int]:
        """Measure repeatedly until there is room for `cost`, or no prospect of room. Return the last
        measurement, and the room in bytes."""
        node, alarm = self._node, self._alarm
        while True:
            pending_bytes = node.proposals.size_bytes
            await flush_tables(node)
            space = await trio.to_thread.run_sync(self._store.space)
            alarm.used_bytes = space.used_bytes
            room_bytes = self.left_bytes - pending_bytes
            may_fit = cost <= self.left_bytes or (
                cost < alarm.quota_bytes and self._alarms.can_compact(space)
            )
            if cost <= room_bytes or not may_fit or node.gates.lacks_space or current_time() >= deadline:
                return space, room_bytes
            alarm.wanted_bytes = cost
            await trio.sleep(SPACE_CHECK_MIN_S)
