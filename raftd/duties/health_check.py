"""Looks for this member's ailments, and makes it stand aside while it is sick and the others can do without
it (`raftd.node.health`). `raftd.duties.alarms` notes a full disk, and `raftd.duties.path_check` a broken
path.

Time is counted in samples, so that a pause of the process is no ailment.
"""

from collections import deque
from typing import Final

import trio

from raftd.duties.alarms import Alarms
from raftd.duties.leader_priority import LeaderPriority
from raftd.duties.path_check import SAMPLE_S, PathCheck
from raftd.node.health import Ailment
from raftd.node.node import Node
from raftd.shared.limits import CHECK_S
from raftd.shared.log import get_logger
from raftd.shared.tasks.containment import has_broken_task
from raftd.store import FlushJob

log = get_logger()

SYNC_SAMPLES: Final = 12
SLOW_SAMPLES: Final = 4
"""The disk is slow once this many of the last `SYNC_SAMPLES` have found a slow sync of the log, and until
none has."""
SLOW_QUORUM_S: Final = 5.0
"""The majority counts as slow for this long after an entry has stayed uncommitted from one sample to the
next. Disks that are all at their limit stall in turns, so one that stalls meanwhile is no worse than the
others."""
STUCK_FLUSH_SAMPLES: Final = 12
"""A flush that somebody waits for is stuck once it has made no progress for this many samples, or for
`SLOW_QUORUM_FLUSH_SAMPLES` while the majority is slow."""
SLOW_QUORUM_FLUSH_SAMPLES: Final = 40
GRACE_S: Final = 2 * CHECK_S
"""A sick member waits this long before it stands aside, to learn whether the others share its ailment."""
GRACE_CHECKS: Final = 20


class HealthCheck:
    def __init__(self, node: Node, paths: PathCheck, alarms: Alarms, priority: LeaderPriority) -> None:
        self._node = node
        self._paths = paths
        self._alarms = alarms
        self._priority = priority
        self._slow_syncs: deque[bool] = deque(maxlen=SYNC_SAMPLES)
        self._is_disk_slow = False
        self._is_quorum_slow = False
        self._proposed = (0, 0)
        """On the leader: its term and its last index at the last sample."""
        self._flush_progress: tuple[FlushJob, int] | None = None
        self._stuck_samples = 0

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._examine)
            nursery.start_soon(self._stand_aside_when_sick)

    async def _examine(self) -> None:
        node = self._node
        while True:
            await trio.sleep(SAMPLE_S)
            self._sample_quorum()
            node.health.note(Ailment.WRONG_DATA, node.has_wrong_data)
            node.health.note(Ailment.SLOW_DISK, self._sample_disk())
            node.health.note(Ailment.STUCK_FLUSH, self._sample_flush())
            node.health.note(Ailment.FAILING_DUTY, has_broken_task())

    def _sample_quorum(self) -> None:
        node = self._node
        if node.is_leader:
            status, (term, index) = node.raft_status(), self._proposed
            if status.term == term and status.commit_index < index:
                node.health.note_slow_quorum(SLOW_QUORUM_S)
            self._proposed = status.term, status.last_index
        if node.health.is_quorum_slow and not self._is_quorum_slow:
            self._slow_syncs.clear()  # the others have been slow meanwhile, too
        self._is_quorum_slow = node.health.is_quorum_slow
        node.set_quorum_slow(self._is_quorum_slow)

    def _sample_disk(self) -> bool:
        """Return True if the disk is slow."""
        self._slow_syncs.append(self._node.is_sync_slow())
        self._is_disk_slow = sum(self._slow_syncs) >= (1 if self._is_disk_slow else SLOW_SAMPLES)
        return self._is_disk_slow

    def _sample_flush(self) -> bool:
        """Return True if the flush is stuck."""
        flush, before = self._node.applier.flush, self._flush_progress
        self._flush_progress = (flush, flush.steps) if flush is not None and flush.is_urgent else None
        is_unchanged = before is not None and before == self._flush_progress
        self._stuck_samples = self._stuck_samples + 1 if is_unchanged else 0
        return self._stuck_samples >= (
            SLOW_QUORUM_FLUSH_SAMPLES if self._is_quorum_slow else STUCK_FLUSH_SAMPLES
        )

    async def _stand_aside_when_sick(self) -> None:
        node, health = self._node, self._node.health
        while True:
            while not health.ailment:
                await node.wait_change()
            log.warning("this member is sick", reason=f"it {health.ailment}")
            try:
                await self._learn_of_others()
                while health.ailment:
                    await self._follow_the_majority()
                    await trio.sleep(CHECK_S)
            finally:
                node.stand_aside(False)
            log.info("this member is healthy again")
            await self._alarms.exchange()

    async def _learn_of_others(self) -> None:
        """Wait for `GRACE_S`, unless the leader has already found that it can do without this member."""
        if not self._node.health.has(Ailment.BROKEN_PATH):  # the report would take that path
            await self._alarms.exchange()
        for _ in range(GRACE_CHECKS):
            if self._paths.is_dispensable:
                return
            await trio.sleep(GRACE_S / GRACE_CHECKS)

    async def _follow_the_majority(self) -> None:
        node = self._node
        if (is_dispensable := self._paths.is_dispensable) is None:
            await self._alarms.exchange()
            # A leader that cannot be asked still shows by its messages that it has a quorum.
            is_dispensable = self._paths.is_one_way or node.health.is_dispensable(node.node_id)
        node.stand_aside(is_dispensable)
        if is_dispensable and node.is_leader:
            node.transfer_leadership(self._priority.successor())
