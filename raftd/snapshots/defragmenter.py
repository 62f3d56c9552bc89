"""Defragmentation: returns the space of deleted data to the file system, by replacing the tables with a
compact copy."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from raftd import config
from raftd.kv import TABLES
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import ReclaimRequest
from raftd.shared.tasks.clock import current_time
from raftd.snapshots.compact_copy import Copy, copy_into, empty_change_buffer, refused_if_full
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import Store
from raftd.store.files.directory import SNAPSHOT_PART_FILE
from raftd.store.snapshot import discard_part, stage_snapshot

log = get_logger()

_BUSY = errors.Error(errors.UNAVAILABLE, "raftd: this node is already replacing its data")
_PEER_UNAVAILABLE = errors.Error(
    errors.FAILED_PRECONDITION, "raftd: another member is unavailable, and this one would have to restart"
)
COMPACTION_WAIT_S: Final = 30.0
"""How long a defragmentation waits for a compaction to finish."""
PEERS_WAIT_S: Final = 60.0
"""How long a defragmentation waits for the other members to be connected."""


async def until_compacted(node: Node, meanwhile: Callable[[], Awaitable[object]] | None = None) -> None:
    """Wait until the compaction in progress has freed its pages on this member, calling `meanwhile` now and
    then. Raises Status."""
    # Catch up first, because this member may be behind the one that acknowledged the compaction.
    await run_read(node.read, Read(read_nothing, internal=True))
    # Poll: an event would add a cost to every applied entry, for the sake of a rare call.
    while node.tables.compaction_pending:
        if meanwhile is not None:
            await meanwhile()
        await trio.sleep(RETRY_S)
    flushed = Read(read_nothing, linearizable=False, needs_flush=True, internal=True)
    flushed.min_applied_index = node.tables.applied_index
    await run_read(node.read, flushed)


class Defragmenter:
    """Installs a compact copy like a fetched snapshot, but delays the restart until the caller has had its
    reply."""

    def __init__(self, node: Node, store: Store, links: PeerLinks, fetcher: SnapshotFetcher) -> None:
        self._node = node
        self._store = store
        self._links = links
        self._fetcher = fetcher
        self._working = trio.Lock()
        self._is_done = trio.Event()

    async def run(self) -> None:
        """Restart the node after a defragmentation."""
        await self._is_done.wait()
        await trio.sleep(config.SHUTDOWN_SETTLE_S)
        self._fetcher.is_ready.set()

    async def defragment(self, has_turn: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Write a compact copy of the tables, and stage it for the next start. Does nothing if that would
        free little space. Raises Status.

        The node then restarts, which takes about two seconds, so this first waits until all other members
        are connected.

        An automatic defragmentation passes `has_turn`, which asks the leader whether it is still this
        member's turn. If the turn has passed by the time the copy is written, the copy is discarded.
        """
        with trio.move_on_after(COMPACTION_WAIT_S):  # operators defragment right after compacting
            await until_compacted(self._node)
        space = await trio.to_thread.run_sync(self._store.space)
        if space.size_bytes - space.used_bytes < config.DEFRAGMENT_GAIN_BYTES:
            return
        if self._working.locked() or self._is_replacing():
            raise _BUSY.not_done()
        trimming = self._store.trimming
        async with self._working:
            await self._until_peers_are_stable()
            if self._is_replacing():
                raise _BUSY.not_done()
            async with self._fetcher.writing:
                with trimming.pinned_unless_failed(self, trimming.flushed_index):
                    copy = await self._copy_and_stage(has_turn)
        log.info(
            "defragmented", size_bytes=space.size_bytes, used_bytes=space.used_bytes, index=copy.last_index
        )
        self._is_done.set()

    async def _copy_and_stage(self, has_turn: Callable[[], Awaitable[bool]] | None) -> Copy:
        """Write the copy and stage it. On failure, delete the partial file and raise Status."""
        try:
            async with empty_change_buffer(self._node, self._store):
                copy = await trio.to_thread.run_sync(self._write_copy)
            # The copy may have taken minutes, during which a member may have failed or the leader changed.
            if has_turn and not (await has_turn() and all(self._links.connected().values())):
                raise _PEER_UNAVAILABLE.not_done()
            await trio.to_thread.run_sync(self._stage, copy)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(discard_part, self._store.files)
        return copy

    def _is_replacing(self) -> bool:
        """True if this node's data is about to be replaced."""
        fetcher = self._fetcher
        return fetcher.writing.locked() or fetcher.is_ready.is_set() or self._is_done.is_set()

    @property
    def is_staying(self) -> bool:
        """False if this node is stopping, or may restart soon."""
        return not (self._working.locked() or self._is_replacing() or self._node.is_leaving)

    async def _until_peers_are_stable(self) -> None:
        """Wait until no other member is disconnected or about to restart, so that defragmenting members one
        by one never stops two at once. Raises Status.

        This returns as soon as all members confirm that they are not about to restart. Without that
        confirmation, they must stay connected for `PEERS_STABLE_S`, by which time a restart would have begun.
        """
        stable_since = current_time()
        with trio.move_on_after(PEERS_WAIT_S):
            while current_time() < stable_since + config.PEERS_STABLE_S:
                if not all(self._links.connected().values()):
                    stable_since = current_time()
                elif await self._are_peers_staying():
                    break
                await trio.sleep(RETRY_S)
            return
        raise _PEER_UNAVAILABLE.not_done()

    async def _are_peers_staying(self) -> bool:
        request, deadline = ReclaimRequest(sender=self._node.node_id), current_time() + ATTEMPT_S
        try:
            for member in self._links.connected():
                if not (await self._links.reclaim(member, request, deadline)).is_staying:
                    return False
        except Status:
            return False
        return True

    def _write_copy(self) -> Copy:
        part = self._store.files / SNAPSHOT_PART_FILE
        with refused_if_full(self._store), part.open("wb", buffering=0) as file:
            return copy_into(self._store, file)

    def _stage(self, copy: Copy) -> None:
        """Stage the copy for the next start."""
        store, term = self._store, self._node.tables.term_at(copy.last_index)
        assert term is not None, f"entry {copy.last_index} was applied long ago"
        with refused_if_full(store):
            stage_snapshot(store.files, TABLES, store.identity.member_id, copy.last_index, term, copy.crc)
