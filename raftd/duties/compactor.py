"""Decides when the leader compacts: according to the configured retention, and when space runs low."""

from typing import Final

import trio

from raftd.duties.compaction_steps import CompactionSteps
from raftd.duties.retention import KeepPeriod, Retention
from raftd.duties.retention_file import RetentionFile
from raftd.kv.auth.policy import ROOT
from raftd.kv.schema.key_encoding import KEYS, LINKS
from raftd.kv.schema.log_entry import Kind, single
from raftd.kv.schema.version_rows import REVISIONS
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.shared import errors
from raftd.shared.limits import MIB
from raftd.shared.log import get_logger
from raftd.shared.pb import rpc_pb2
from raftd.shared.tasks.clock import current_time
from raftd.store import Space, Store

log = get_logger()

COMPACTED_BYTES_MIN: Final = 1 * MIB
"""Less data than this is never compacted for space, because such a small quota is only set to provoke the
alarm."""


def has_old_versions(node: Node, store: Store, space: Space) -> bool:
    """True if compacting more history would free space in the flushed tables."""
    live_keys = store.row_count(KEYS) - store.row_count(LINKS)  # the links of long keys are in both tables
    return (
        max(node.tables.compacted_revision, 1) < node.revision
        and store.row_count(REVISIONS) > live_keys
        and space.used_bytes >= COMPACTED_BYTES_MIN
    )


class Compactor:
    """Proposes automatic compactions. It runs on every node, so that a new leader can take over; only the
    leader proposes."""

    def __init__(self, node: Node, retention: Retention | None, file: RetentionFile | None = None) -> None:
        self._file = file
        self._node = node
        self._retention = retention
        self._steps = CompactionSteps(node)
        self._halving = trio.Lock()
        """Held while `compact_oldest` compacts the older half of the history."""
        self._halving_revision = 0
        """The revision that `compact_oldest` chose last."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._steps.run)
            if self._retention is not None:
                nursery.start_soon(self._compact_by_retention, self._retention)

    async def _compact_by_retention(self, retention: Retention) -> None:
        node, file = self._node, self._file
        if file is not None and isinstance(retention, KeepPeriod):
            ages = await trio.to_thread.run_sync(file.load, abandon_on_cancel=True)
            retention.resume(current_time(), ages)
        while True:
            await trio.sleep(retention.interval_s)
            revision = retention.target(current_time(), node.revision)
            if file is not None and isinstance(retention, KeepPeriod):
                await trio.to_thread.run_sync(file.save, retention.ages(current_time()))
            if not node.is_leader or node.reserve.is_in_use or revision <= node.tables.compacted_revision:
                continue
            if await self._compact(revision):
                log.info("compacted", revision=revision)

    async def compact_oldest(self, compacted_revision: int, member: int) -> None:
        """Compact the older half of the history for a member that is short of space. Do nothing if another
        compaction has begun since that member saw `compacted_revision`."""
        tables = self._node.tables
        if self._halving.locked() or compacted_revision != tables.compacted_revision:
            return
        async with self._halving:
            self._halving_revision = revision = (max(compacted_revision, 0) + self._node.revision + 1) // 2
            if revision > compacted_revision and await self._compact(revision):
                self.hurry()
                log.warning(
                    "compacted the oldest history, because a member was about to run out of space",
                    revision=revision,
                    member=f"{member:x}",
                )

    def hurry(self) -> None:
        """Finish the compaction that is in progress at full speed."""
        self._steps.hurry()

    def has_preempted(self, revision: int) -> bool:
        """True if the history was compacted at exactly this revision for lack of space. etcd's recovery
        procedure compacts at the current revision, and must not fail just because an automatic compaction got
        there first."""
        node = self._node
        return revision == node.tables.compacted_revision and (
            revision == self._halving_revision or node.gates.lacks_space
        )

    async def _compact(self, revision: int) -> bool:
        request = rpc_pb2.CompactionRequest(revision=revision).SerializeToString()
        answer = await execute(self._node, single(Kind.COMPACT, request), ROOT)
        return not isinstance(answer, Refusal) and answer.code == errors.OK
