"""Compaction, as far as it is the leader's duty: it compacts by the configured retention, and carries on the
compactions that were asked for, one bounded command after the other.
"""

import trio

from raftd import config
from raftd.core.messages import Entry
from raftd.duties.retention import Retention
from raftd.kv.auth.policy import ROOT
from raftd.kv.schema.log_entry import Applied, Kind, Result, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.shared import errors
from raftd.shared.log import get_logger
from raftd.shared.pb import rpc_pb2

log = get_logger()


class Compactor:
    """Runs on every node, so that a new leader knows what to do; only the leader proposes."""

    def __init__(self, node: Node, retention: Retention | None) -> None:
        self._node = node
        self._retention = retention
        self._begun = trio.Event()
        node.applied.append(self._follow)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._remove_old_versions)
            nursery.start_soon(self._watch_leadership)
            if self._retention is not None:
                nursery.start_soon(self._compact_by_retention, self._retention)

    def _follow(self, entry: Entry, applied: Applied) -> None:
        if applied.compaction_pending:
            self._begun.set()

    async def _watch_leadership(self) -> None:
        """A new leader carries on the compaction that the old one began."""
        while True:
            changed = self._node.soft_state_changed
            if self._node.leads:
                self._begun.set()
            await changed.wait()

    async def _remove_old_versions(self) -> None:
        node = self._node
        while True:
            await self._begun.wait()
            self._begun = trio.Event()
            steps = 1
            while node.leads and node.tables.compaction_pending:
                started_at = trio.current_time()
                has_failed = await self._take(steps)
                # A busy cluster answers late, and it is the one that makes the most old versions.
                late = int((trio.current_time() - started_at) / config.COMPACTION_STEP_S)
                steps = min(1 + late, config.COMPACTION_STEPS_TOGETHER)
                # Other commands need the writer too; and what fails once is likely to fail again.
                await trio.sleep(config.COMPACTION_RETRY_S if has_failed else config.COMPACTION_PAUSE_S)

    async def _take(self, steps: int) -> bool:
        """Take so many steps at once. Return True if one has failed."""
        answers: list[Result | Refusal] = []

        async def take_one() -> None:
            answers.append(await execute(self._node, single(Kind.COMPACT_STEP, b"")))

        async with trio.open_nursery() as nursery:
            for _ in range(steps):
                nursery.start_soon(take_one)
        return any(not isinstance(answer, Refusal) and answer.code != errors.OK for answer in answers)

    async def _compact_by_retention(self, retention: Retention) -> None:
        node = self._node
        while True:
            await trio.sleep(retention.interval_s)
            revision = retention.target(trio.current_time(), node.revision)
            if not node.leads or revision <= node.tables.compacted_revision:
                continue
            request = rpc_pb2.CompactionRequest(revision=revision).SerializeToString()
            answer = await execute(node, single(Kind.COMPACT, request), ROOT)
            if not isinstance(answer, Refusal) and answer.code == errors.OK:
                log.info("compacted", revision=revision)
