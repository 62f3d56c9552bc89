"""Gives disk space back that deleted data have left: a compact copy takes the place of the tables."""

from functools import partial

import trio

from raftd import config
from raftd.kv import TABLES
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.log import get_logger
from raftd.snapshots.compact_copy import copy_into
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import Store
from raftd.store.files.directory import SNAPSHOT_PART_FILE
from raftd.store.snapshot import stage_snapshot

log = get_logger()

_BUSY = (errors.UNAVAILABLE, "raftd: this node replaces its data already")


class Defragmenter:
    """A compact copy is taken up like a snapshot that the fetcher has got, but only when whoever asked for it
    has had time to hear of it."""

    def __init__(self, node: Node, store: Store, links: PeerLinks, fetcher: SnapshotFetcher) -> None:
        self._node = node
        self._store = store
        self._links = links
        self._fetcher = fetcher
        self._working = trio.Lock()
        self._is_done = trio.Event()

    async def run(self) -> None:
        """Let the node start anew after a defragmentation."""
        await self._is_done.wait()
        await trio.sleep(config.SHUTDOWN_SETTLE_S)
        self._fetcher.is_ready.set()

    async def defragment(self) -> None:
        """Return when the copy lies ready, or at once if there is little to gain. The node then starts anew,
        which takes some two seconds; so this waits until no other member is away. Raises Status."""
        await self._until_compacted()
        space = await trio.to_thread.run_sync(self._store.space)
        if space.size_bytes - space.used_bytes < config.DEFRAGMENT_GAIN_BYTES:
            return
        if self._working.locked() or self._is_replacing():
            raise Status(*_BUSY, outcome=errors.NOT_DONE_OUTCOME)
        trimming = self._store.trimming
        async with self._working:
            await self._until_others_are_well()
            if self._is_replacing():
                raise Status(*_BUSY, outcome=errors.NOT_DONE_OUTCOME)
            async with self._fetcher.writing:
                with trimming.pinned_unless_failed(self, trimming.flushed_index):
                    index = await trio.to_thread.run_sync(self._write_copy)
        log.info("defragmented", size_bytes=space.size_bytes, used_bytes=space.used_bytes, index=index)
        self._is_done.set()

    def _is_replacing(self) -> bool:
        """True if other data are about to take the place of those that this node has."""
        fetcher = self._fetcher
        return fetcher.writing.locked() or fetcher.is_ready.is_set() or self._is_done.is_set()

    async def _until_compacted(self) -> None:
        """Wait until the versions that a compaction removes have left free pages: they go in small steps, and
        whoever compacts defragments right after it."""
        tables = self._node.tables
        with trio.move_on_after(config.COMPACTED_TIMEOUT_S):
            # This member may be behind the one that has answered the compaction.
            await run_read(self._node.read, Read(read_nothing, internal=True))
            # An event would cost every entry that is applied something, for a rare call.
            while tables.compaction_pending:  # noqa: ASYNC110
                await trio.sleep(config.COMPACTED_POLL_S)
            read = Read(
                read_nothing, linearizable=False, min_applied_index=tables.applied_index, internal=True
            )
            await run_read(self._node.read, read)

    async def _until_others_are_well(self) -> None:
        """Wait until all other members have been connected for longer than a restart takes to begin: whoever
        defragments one member after the other must not stop two at once. Raises Status."""
        well_since = trio.current_time()
        with trio.move_on_after(config.OTHERS_WELL_TIMEOUT_S):
            while self._links.connected() and trio.current_time() < well_since + config.OTHERS_WELL_S:
                await trio.sleep(config.READS_LEFT_POLL_S)
                if not all(self._links.connected().values()):
                    well_since = trio.current_time()
            return
        text = "raftd: another member is away, and this one would have to restart"
        raise Status(errors.FAILED_PRECONDITION, text, errors.NOT_DONE_OUTCOME)

    def _write_copy(self) -> int:
        """Write a compact copy of the tables for the next start. Return the last entry that it includes."""
        store = self._store
        path = store.directory / SNAPSHOT_PART_FILE
        with path.open("wb", buffering=0) as file:
            copy = copy_into(store, file)
        term = self._node.tables.term_at(copy.last_index)
        assert term is not None, f"entry {copy.last_index} was applied long ago"
        check = partial(stage_snapshot, store.directory, TABLES, store.identity.member_id)
        check(copy.last_index, term, copy.crc)
        return copy.last_index
