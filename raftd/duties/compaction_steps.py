"""Drives each compaction to its end, with a series of bounded commands that remove the old versions.

The steps are spread among the clients' writes, instead of delaying a few writes for a long time. Each write
adds its bytes to a *debt*, and each step subtracts the bytes that it has actually removed. A step is due
while there is debt, so the data does not grow during a compaction, and steps that find nothing to remove
follow each other at full speed.
"""

import math
from typing import Final

import trio

from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.schema.log_entry import Kind, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.shared import errors
from raftd.shared.limits import HOUSEKEEPING_S
from raftd.shared.tasks.clock import current_time

COMPACTION_PAUSE_S: Final = 0.005
"""The pause between two steps at full speed."""
YIELD_TO_WRITES_S: Final = 0.2
"""A step is due after this time even without debt."""
IDLE_S: Final = 0.05
"""After this long without a write, every step is due."""
COLD_PAUSE_S_MAX: Final = 1.0
"""The longest pause between two steps while the page cache is cold."""
MAX_CONCURRENT_COMPACTION_STEPS: Final = 4
"""A busy cluster replies slowly and also creates the most old versions, so steps must overlap."""
DEBT_PER_WRITTEN_BYTE: Final = 4 / 3
"""More than 1, so that a compaction gains on the writes."""


class CompactionSteps:
    """Runs on every node, so that a new leader can take over; only the leader proposes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._has_work = trio.Event()
        self._has_become_due = trio.Event()
        self._awaits_pruning = False
        """True while the cluster still needs an ENABLE_PRUNING command."""
        self._step_slots = trio.Semaphore(MAX_CONCURRENT_COMPACTION_STEPS)
        self._debt_bytes = 0.0
        self._last_removed_bytes = 0
        """The bytes that the steps of the last entry with any steps have removed."""
        self._written_at = -math.inf
        node.follow(self._on_applied)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._remove_old_versions)
            nursery.start_soon(self._watch_leadership)

    def hurry(self) -> None:
        """Finish the compaction that is in progress at full speed."""
        if self._node.tables.compaction_pending:
            self._debt_bytes = math.inf
            self._has_become_due.set()

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        if applied.compaction_pending:
            self._update_debt(applied)
        else:
            self._debt_bytes = 0
        # Each election appends an entry, so this runs even in an idle cluster.
        self._awaits_pruning = applied.awaits_pruning
        if applied.compaction_pending or self._awaits_pruning:
            self._has_work.set()

    def _update_debt(self, applied: Applied) -> None:
        if applied.new_versions is None:  # too many to measure, so the steps could fall behind unnoticed
            self._debt_bytes = math.inf
        elif written_bytes := sum([sum(map(len, rows.values())) for rows in applied.new_versions]):
            self._debt_bytes += DEBT_PER_WRITTEN_BYTE * written_bytes
            self._written_at = current_time()
        if applied.removed_bytes is not None:
            self._debt_bytes = max(0, self._debt_bytes - applied.removed_bytes)
            self._last_removed_bytes = applied.removed_bytes
        if self._is_step_due:
            self._has_become_due.set()

    @property
    def _is_step_due(self) -> bool:
        """True if writes have paused, or if the debt covers the steps in flight and one more. Each step is
        assumed to remove as much as the last one did."""
        in_flight = MAX_CONCURRENT_COMPACTION_STEPS - self._step_slots.value
        is_idle = current_time() >= self._written_at + IDLE_S
        return is_idle or self._debt_bytes >= (in_flight + 1) * self._last_removed_bytes

    async def _watch_leadership(self) -> None:
        """Make a new leader resume a compaction that its predecessor started."""
        while True:
            changed = self._node.soft_state_changed
            if self._node.is_leader:
                self._has_work.set()
            await changed.wait()

    async def _remove_old_versions(self) -> None:
        """Propose steps one by one, so that writes get their turn between them."""
        node = self._node
        while True:
            await self._has_work.wait()
            self._has_work = trio.Event()
            async with trio.open_nursery() as steps:
                while node.is_leader and (node.tables.compaction_pending or self._awaits_pruning):
                    await self._step_slots.acquire()
                    await node.reserve.wait_for_space()
                    steps.start_soon(self._propose_step, has_ended := trio.Event())
                    await self._pause_after(has_ended)

    async def _pause_after(self, has_ended: trio.Event) -> None:
        """Wait until the next step is due. `has_ended` is set when the step that was just proposed has
        ended."""
        began = current_time()
        await trio.sleep(COMPACTION_PAUSE_S)
        if not self._node.applier.is_in_memory:
            # With a cold page cache, each version may cost a disk read, and all later entries wait for it. So
            # leave half of the time to those entries. Only the time spent applying the step counts, because
            # they do not wait for its replication.
            with trio.move_on_at(began + 2 * self._node.applier.compaction_step_s):
                await has_ended.wait()
                await trio.sleep(COLD_PAUSE_S_MAX)
        with trio.move_on_at(began + YIELD_TO_WRITES_S):
            while not self._is_step_due:
                self._has_become_due = trio.Event()
                with trio.move_on_at(self._written_at + IDLE_S):
                    await self._has_become_due.wait()

    async def _propose_step(self, has_ended: trio.Event) -> None:
        kind = Kind.ENABLE_PRUNING if self._awaits_pruning else Kind.COMPACT_STEP
        try:
            answer = await execute(self._node, single(kind, b""))
            if not isinstance(answer, Refusal) and answer.code != errors.OK:
                await trio.sleep(HOUSEKEEPING_S)  # back off
        finally:
            self._step_slots.release()
        has_ended.set()
        if self._is_step_due:
            self._has_become_due.set()
