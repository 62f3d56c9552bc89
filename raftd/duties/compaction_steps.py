"""Drives each compaction to its end, with a series of bounded commands that remove the old versions."""

import math
from typing import Final

import trio

from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.limits import LIMITS
from raftd.kv.schema.log_entry import Kind, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.shared import errors
from raftd.shared.limits import HOUSEKEEPING_S
from raftd.shared.tasks.clock import current_time

COMPACTION_PAUSE_S: Final = 0.005
"""Pause between two steps of a compaction."""
COMPACTION_STEP_S: Final = 0.02
"""The next step waits for the last one for this long at most. A busy cluster replies slowly and also creates
the most old versions; this allows up to 20,000 of them per second."""
MAX_CONCURRENT_COMPACTION_STEPS: Final = 4
WRITES_PER_STEP: Final = LIMITS.compaction_step_rows * 3 // 4
BYTES_PER_VERSION: Final = LIMITS.compaction_step_bytes // LIMITS.compaction_step_rows
"""A step removes fewer versions if they are larger than this, so such a write counts as several."""
YIELD_TO_WRITES_S: Final = 0.2
"""While clients write, the next step is due after `WRITES_PER_STEP` new versions, or after this time. So a
compaction gains on the writes, but is spread among them instead of delaying a few for long."""
IDLE_AFTER_S: Final = 0.05
"""After this long without a write, the steps have nothing to yield to. A busy cluster applies its writes in
batches, which may be tens of milliseconds apart."""
BEHIND_AFTER_S: Final = 600.0
"""If a compaction begins while the steps have been running for this long, they have not kept up. That can
happen if they remove fewer versions than expected, as they do when they prune the links of very long keys."""
COLD_PAUSE_S_MAX: Final = 1.0
"""The longest pause between two steps while the page cache is cold."""


class CompactionSteps:
    """Runs on every node, so that a new leader can take over; only the leader proposes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._wakeup = trio.Event()
        self._awaits_pruning = False
        self._unmatched_versions = 0
        """The versions written during this compaction, minus `WRITES_PER_STEP` for each step."""
        self._written_at = -math.inf
        self._compacted_revision = 0
        self._pending_since = math.inf
        self._is_urgent = False
        node.follow(self._on_applied)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._remove_old_versions)
            nursery.start_soon(self._watch_leadership)

    def hurry(self) -> None:
        """Finish the compaction that is in progress at full speed."""
        self._is_urgent = self._node.tables.compaction_pending

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        versions = applied.new_versions
        if applied.compacted_revision != self._compacted_revision:
            self._compacted_revision = applied.compacted_revision
            self._pending_since = min(self._pending_since, current_time())
            self._is_urgent |= current_time() > self._pending_since + BEHIND_AFTER_S
        if not applied.compaction_pending:
            self._unmatched_versions, self._is_urgent, self._pending_since = 0, False, math.inf
        elif versions is None:  # too many to count, so the steps could fall behind unnoticed
            self._is_urgent = True
        elif count := sum(map(len, versions)):
            self._unmatched_versions += max(count, len(entry.payload) // BYTES_PER_VERSION)
            self._written_at = current_time()
        # An election appends an entry, so an idle cluster gets here too.
        self._awaits_pruning = applied.awaits_pruning
        if applied.compaction_pending or self._awaits_pruning:
            self._wakeup.set()

    async def _watch_leadership(self) -> None:
        """Make a new leader resume a compaction that its predecessor started."""
        while True:
            changed = self._node.soft_state_changed
            if self._node.is_leader:
                self._wakeup.set()
            await changed.wait()

    async def _remove_old_versions(self) -> None:
        """Propose steps one by one, so that writes get their turn between them."""
        node, slots = self._node, trio.Semaphore(MAX_CONCURRENT_COMPACTION_STEPS)
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            async with trio.open_nursery() as steps:
                while node.is_leader and (node.tables.compaction_pending or self._awaits_pruning):
                    await slots.acquire()
                    await node.reserve.wait_for_space()
                    steps.start_soon(self._propose_step, slots, has_ended := trio.Event())
                    await self._pause_after(has_ended)

    async def _pause_after(self, has_ended: trio.Event) -> None:
        """Wait until the step after the one that was just proposed is due."""
        began = current_time()
        # Writes beyond this step's share count towards the next one, or a busy cluster would fall behind.
        self._unmatched_versions = max(0, self._unmatched_versions - WRITES_PER_STEP)
        with trio.move_on_after(COMPACTION_STEP_S):
            await has_ended.wait()
        if not self._node.applier.is_in_memory:
            # Each version may cost a read from the disk, for which all later entries wait. They get half of
            # the time. They do not wait for the rest of a step's latency, so that does not count.
            with trio.move_on_at(began + 2 * self._node.applier.compaction_step_s):
                await has_ended.wait()
                await trio.sleep(COLD_PAUSE_S_MAX)
        await trio.sleep(COMPACTION_PAUSE_S)
        # Polling keeps this off the path of each write, and ends after YIELD_TO_WRITES_S.
        while self._yields_to_writes and current_time() < began + YIELD_TO_WRITES_S:  # noqa: ASYNC110
            await trio.sleep(COMPACTION_PAUSE_S)

    @property
    def _yields_to_writes(self) -> bool:
        gates = self._node.gates
        if self._is_urgent or gates.lacks_space or gates.write_stall is not None:
            return False
        is_idle = current_time() >= self._written_at + IDLE_AFTER_S
        return not is_idle and self._unmatched_versions < WRITES_PER_STEP

    async def _propose_step(self, slots: trio.Semaphore, has_ended: trio.Event) -> None:
        kind = Kind.ENABLE_PRUNING if self._awaits_pruning else Kind.COMPACT_STEP
        answer = await execute(self._node, single(kind, b""))
        if not isinstance(answer, Refusal) and answer.code != errors.OK:
            await trio.sleep(HOUSEKEEPING_S)  # back off
        slots.release()
        has_ended.set()
