"""Reclaims disk space without an operator: compacts history before a member runs out of space, and
defragments members whose files are mostly free pages.

Each member watches its own disk, and asks the leader to act. The leader compacts, and lets only one member
defragment at a time, because defragmenting ends with a restart.
"""

import math
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.duties.compactor import Compactor, has_old_versions
from raftd.duties.quota import flush_tables
from raftd.duties.space_alarm import SpaceAlarm
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, SLOW_INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import ReclaimReply, ReclaimRequest
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.tasks.clock import current_time
from raftd.snapshots.defragmenter import Defragmenter, until_compacted
from raftd.store import Space, Store

log = get_logger()
RENEW_TURN_S: Final = config.DEFRAGMENT_TURN_S / 4
"""How often a member that defragments renews its turn."""
ASK_TIMEOUT_S: Final = 2 * ATTEMPT_S
"""The timeout of a request to the leader."""
PHYSICAL_WAIT_S: Final = 3600.0
"""The longest wait of `finish_compaction`, which serves a client's compaction request with `physical` set."""


def is_fragmented(space: Space) -> bool:
    """True if most of the file is free pages, and enough of them to be worth a restart."""
    return space.size_bytes - space.used_bytes > max(config.DEFRAGMENT_GAIN_BYTES, space.used_bytes)


class SpaceReclamation:
    """One member's part in reclaiming space. `compacts` is False if a retention is configured, which then
    alone decides what is compacted. A member defragments once it has been fragmented for
    `defragment_after_s`; 0 means never."""

    def __init__(
        self,
        node: Node,
        links: PeerLinks,
        store: Store,
        alarm: SpaceAlarm,
        compactor: Compactor,
        defragmenter: Defragmenter,
        *,
        compacts: bool,
        defragment_after_s: float,
    ) -> None:
        self._node = node
        self._links = links
        self._store = store
        self._alarm = alarm
        self._compactor = compactor
        self._defragmenter = defragmenter
        self._compacts = compacts
        self._defragment_after_s = defragment_after_s
        self._turn = (0, -math.inf)
        """On the leader: the member that may defragment, and until when."""

    async def run(self) -> None:
        """Run until cancelled. Store errors propagate and stop the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._compact_when_short)
            if self._defragment_after_s:
                nursery.start_soon(self._defragment_when_fragmented)

    async def defragment(self) -> None:
        """Defragment this member at an operator's request. Raises Status."""
        # Operators defragment right after compacting, and the defragmenter waits only briefly for a
        # compaction to finish.
        await self._ask(ReclaimRequest(hurry=True))
        await self._defragmenter.defragment()

    async def finish_compaction(self) -> None:
        """Ask the leader to finish the running compaction at full speed, and wait until this member's size
        shows the result. Raises Status."""
        with trio.move_on_after(PHYSICAL_WAIT_S):
            # The request is repeated, because the leader may change.
            await until_compacted(self._node, partial(self._ask, ReclaimRequest(hurry=True)))
            return
        raise Status(errors.DEADLINE_EXCEEDED, "raftd: the compaction has not finished yet")

    async def answer(self, request: ReclaimRequest) -> ReclaimReply:
        """Handle a member's request. Only the leader grants anything."""
        node, now = self._node, awake_time()
        reply = ReclaimReply(is_staying=self._defragmenter.is_staying)
        if not node.is_leader:
            return reply
        if request.hurry:
            self._compactor.hurry()
        if request.compact and self._compacts:
            await self._compactor.compact_oldest(request.compacted_revision, request.sender)
        holder, until = self._turn
        if request.defragment and (holder == request.sender or until < now):
            self._turn = request.sender, now + config.DEFRAGMENT_TURN_S
            reply.may_defragment = True
        return reply

    async def _compact_when_short(self) -> None:
        """Ask the leader to compact, or to hurry a running compaction, whenever this member is short of
        space. The need is judged against the least space that was in use since the last compaction."""
        tables = self._node.tables
        last_measured_revision, least_used_bytes = tables.compacted_revision, 0
        while True:
            compacted, is_pending = tables.compacted_revision, tables.compaction_pending
            has_just_compacted = compacted != last_measured_revision and not is_pending
            if has_just_compacted:
                await flush_tables(self._node)  # the freed space shows only after a flush
            space = await trio.to_thread.run_sync(self._store.space)
            if has_just_compacted:
                last_measured_revision, least_used_bytes = compacted, space.used_bytes
            least_used_bytes = min(least_used_bytes, space.used_bytes)
            is_needed = self._compacts and self._alarm.needs_compaction(space, least_used_bytes)
            if is_pending:
                if is_needed or self._alarm.is_nearly_full(space):
                    await self._ask(ReclaimRequest(hurry=True))
            elif is_needed and has_old_versions(self._node, self._store, space):
                await self._ask(ReclaimRequest(compact=True, compacted_revision=compacted))
            await trio.sleep(self._alarm.check_after_s(space))

    async def _defragment_when_fragmented(self) -> None:
        fragmented_since = math.inf
        while True:
            await trio.sleep(min(SLOW_INTERVAL_S, self._defragment_after_s))
            space, now = await trio.to_thread.run_sync(self._store.space), current_time()
            fragmented_since = min(fragmented_since, now) if is_fragmented(space) else math.inf
            if now >= fragmented_since + self._defragment_after_s and await self._request_turn():
                fragmented_since = math.inf
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._keep_turn)
                    try:
                        await self._defragmenter.defragment(self._request_turn)
                    except (Status, OSError) as failed:
                        log.warning(
                            "defragmentation is postponed", reason=getattr(failed, "text", str(failed))
                        )
                    nursery.cancel_scope.cancel()

    async def _keep_turn(self) -> None:
        while True:
            await trio.sleep(RENEW_TURN_S)
            await self._request_turn()

    async def _request_turn(self) -> bool:
        return (await self._ask(ReclaimRequest(defragment=True))).may_defragment

    async def _ask(self, request: ReclaimRequest) -> ReclaimReply:
        """Ask the leader. If it does not answer, the reply grants nothing."""
        request.sender, leader = self._node.node_id, self._node.soft_state.leader
        if leader is None or self._node.is_leader:
            return await self.answer(request)
        try:
            return await self._links.reclaim(leader, request, current_time() + ASK_TIMEOUT_S)
        except Status as failed:
            log.debug("could not ask the leader to free up space", reason=failed.text)
            return ReclaimReply()
