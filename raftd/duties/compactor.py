"""The leader's part in compaction: it compacts according to the configured retention, and drives each
compaction to its end with a series of bounded step commands."""

from typing import Final

import trio

from raftd.core.messages import Entry
from raftd.duties.retention import KeepPeriod, Retention
from raftd.duties.retention_file import RetentionFile
from raftd.kv.applied import Applied
from raftd.kv.auth.policy import ROOT
from raftd.kv.schema.key_encoding import KEYS, LINKS
from raftd.kv.schema.log_entry import Kind, single
from raftd.kv.schema.version_rows import REVISIONS
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.shared import errors
from raftd.shared.limits import HOUSEKEEPING_S, MIB
from raftd.shared.log import get_logger
from raftd.shared.pb import rpc_pb2
from raftd.store import Space, Store

log = get_logger()

COMPACTION_PAUSE_S: Final = 0.005
"""Pause between two steps of a compaction."""
COMPACTION_STEP_S: Final = 0.02
"""The next step waits for the last one for this long at most. A busy cluster replies slowly and also creates
the most old versions; this allows up to 20,000 of them per second."""
MAX_CONCURRENT_COMPACTION_STEPS: Final = 4
COLD_PAUSE_S_MAX: Final = 1.0
"""The longest pause between two steps while the page cache is cold."""
COMPACTED_BYTES_MIN: Final = 1 * MIB
"""Less data than this is never compacted for space: so small a quota is meant to provoke the alarm."""


def has_old_versions(node: Node, store: Store, space: Space) -> bool:
    """True if compacting more history would free space in the flushed tables."""
    live_keys = store.row_count(KEYS) - store.row_count(LINKS)  # the links of long keys are in both tables
    return (
        max(node.tables.compacted_revision, 1) < node.revision
        and store.row_count(REVISIONS) > live_keys
        and space.used_bytes >= COMPACTED_BYTES_MIN
    )


class Compactor:
    """Runs on every node, so that a new leader can take over; only the leader proposes."""

    def __init__(self, node: Node, retention: Retention | None, file: RetentionFile | None = None) -> None:
        self._file = file
        self._node = node
        self._retention = retention
        self._wakeup = trio.Event()
        self._halving = trio.Lock()
        self._halved_at = 0
        self._awaits_pruning = False
        node.follow(self._on_applied)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._remove_old_versions)
            nursery.start_soon(self._watch_leadership)
            if self._retention is not None:
                nursery.start_soon(self._compact_by_retention, self._retention)

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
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
        began = trio.current_time()
        with trio.move_on_after(COMPACTION_STEP_S):
            await has_ended.wait()
        if not self._node.applier.is_in_memory:
            # Each version may cost a read from the disk, for which all later entries wait. They get half of
            # the time. They do not wait for the rest of a step's latency, so that does not count.
            with trio.move_on_at(began + 2 * self._node.applier.compaction_step_s):
                await has_ended.wait()
                await trio.sleep(COLD_PAUSE_S_MAX)
        await trio.sleep(COMPACTION_PAUSE_S)

    async def _propose_step(self, slots: trio.Semaphore, has_ended: trio.Event) -> None:
        kind = Kind.ENABLE_PRUNING if self._awaits_pruning else Kind.COMPACT_STEP
        answer = await execute(self._node, single(kind, b""))
        if not isinstance(answer, Refusal) and answer.code != errors.OK:
            await trio.sleep(HOUSEKEEPING_S)  # back off
        slots.release()
        has_ended.set()

    async def _compact_by_retention(self, retention: Retention) -> None:
        node, file = self._node, self._file
        if file is not None and isinstance(retention, KeepPeriod):
            ages = await trio.to_thread.run_sync(file.load, abandon_on_cancel=True)
            retention.resume(trio.current_time(), ages)
        while True:
            await trio.sleep(retention.interval_s)
            revision = retention.target(trio.current_time(), node.revision)
            if file is not None and isinstance(retention, KeepPeriod):
                await trio.to_thread.run_sync(file.save, retention.ages(trio.current_time()))
            if not node.is_leader or node.reserve.is_in_use or revision <= node.tables.compacted_revision:
                continue
            if await self._compact(revision):
                log.info("compacted", revision=revision)

    async def compact_oldest(self, compacted_revision: int, member: int) -> None:
        """Compact the older half of the history for a member that is short of space, unless another
        compaction has begun since the member's `compacted_revision`."""
        tables = self._node.tables
        if self._halving.locked() or compacted_revision != tables.compacted_revision:
            return
        async with self._halving:
            self._halved_at = revision = (max(compacted_revision, 0) + self._node.revision + 1) // 2
            if revision > compacted_revision and await self._compact(revision):
                log.warning(
                    "compacted the oldest history, because a member would run out of space",
                    revision=revision,
                    member=f"{member:x}",
                )

    def has_preempted(self, revision: int) -> bool:
        """True if the history was compacted at exactly this revision for lack of space. etcd's recovery
        procedure compacts at the current revision, and must not fail because that was done already."""
        node = self._node
        return revision == node.tables.compacted_revision and (
            revision == self._halved_at or node.gates.lacks_space
        )

    async def _compact(self, revision: int) -> bool:
        request = rpc_pb2.CompactionRequest(revision=revision).SerializeToString()
        answer = await execute(self._node, single(Kind.COMPACT, request), ROOT)
        return not isinstance(answer, Refusal) and answer.code == errors.OK
