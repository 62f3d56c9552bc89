"""Keeps the cluster's own writes from using up the journal of a member whose disk is completely full.

Such a member is *on its reserve*: each entry takes a block of its journal, and the member exits once the
journal is full. So while the cluster needs a member that is on its reserve:

- Cluster time stands still, so that nothing falls due: no checkpoint of leases, and no renewal of tokens.
- Maintenance that can wait, such as compaction, waits for space.
- Leases still expire, but at growing intervals, which adds up to about 75 entries a year.

The journal is preallocated. Flushes and the log's LMDB commits can wait, and are repeated until they fit.
"""

import math
from typing import Final

import trio

from raftd.node.clocks import ClusterClock
from raftd.shared.limits import INTERVAL_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.waiters import Waiters

PAUSE_SHARE: Final = 0.25
"""The pause between two *rationed* writes, which are those that cannot wait for space, as a share of the time
on the reserve so far."""


class Reserve:
    """Holds back the cluster's own writes while a member is on its reserve. `raftd.duties.alarms` calls
    `set_in_use`."""

    def __init__(self, clock: ClusterClock) -> None:
        self.is_in_use = False
        self._clock = clock
        self._since = self._next_write_at = -math.inf
        self._waiters = Waiters()

    def set_in_use(self, is_in_use: bool) -> None:
        if is_in_use != self.is_in_use:
            self.is_in_use = is_in_use
            self._since = self._next_write_at = current_time()
            self._clock.set_held(is_in_use)
            self._waiters.unpark_all()

    async def wait_for_space(self) -> None:
        """Wait until the reserve is not in use."""
        while self.is_in_use:
            await self._waiters.park()

    async def wait_for_ration(self) -> None:
        """Wait until the next rationed write is allowed. This is for entries that cannot wait for space. Call
        `spend_ration` when writing one."""
        with trio.move_on_at(self._next_write_at):
            await self.wait_for_space()

    def spend_ration(self) -> None:
        now = current_time()
        self._next_write_at = now + max(INTERVAL_S, PAUSE_SHARE * (now - self._since))
