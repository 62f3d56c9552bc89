"""Sends snapshots of this node's tables to followers. One copy serves all of them, and each can resume after
a broken connection."""

import os
import secrets
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.core.progress import ProgressState
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import MIB
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.snapshots.compact_copy import Copy, empty_change_buffer, make_copy
from raftd.store import Store

log = get_logger()

COPY_TTL_S: Final = 600.0
"""A copy that has not been read for this long is deleted, even if a follower has yet to catch up, because the
copy keeps the log from being trimmed."""
SNAPSHOT_BYTES_PER_S: Final = 64 * MIB
"""The rate limit per follower, which leaves bandwidth for other traffic."""
UNUSED_CHECK_S: Final = 2.0
"""How often the sender checks whether its copy is still needed."""


@dataclass(slots=True)
class _Offered:
    """A copy that followers may fetch. While it exists, the log retains all later entries."""

    id: int
    copy: Copy
    last_term: int
    read_at: float
    readers: int = 0


class CopySender:
    """Creates and serves the copy. Invariant: the log is never trimmed beyond the copy that is on offer or
    being made."""

    def __init__(self, node: Node, store: Store) -> None:
        self._node = node
        self._store = store
        self._making = trio.Lock()
        self._offered: _Offered | None = None

    @property
    def readers(self) -> int:
        """The number of followers that are fetching the current copy."""
        return 0 if self._offered is None else self._offered.readers

    async def run(self) -> None:
        """Delete the copy when it is no longer needed, until cancelled."""
        try:
            while True:
                await trio.sleep(UNUSED_CHECK_S)
                if self._offered is not None and self._is_unused(self._offered):
                    await self._withdraw(self._offered)
        finally:
            if self._offered is not None:
                await self._withdraw(self._offered)

    def _is_unused(self, offered: _Offered) -> bool:
        """True if no follower is reading the copy, and either all followers are replicating again or the copy
        has timed out."""
        if offered.readers:
            return False
        followers = self._node.raft_status().followers
        all_replicate = all(follower.state is ProgressState.REPLICATE for follower in followers)
        return all_replicate or awake_time() - offered.read_at > COPY_TTL_S

    async def _withdraw(self, offered: _Offered) -> None:
        self._offered = None
        self._store.trimming.release(self)
        if not offered.readers:
            await _delete(offered.copy)

    async def send(self, request: peer_pb2.SnapshotRequest, call: Call) -> None:
        """Send the current copy, or a new one if it is too old. Raises Status."""
        async with self._making:
            offered = self._offered
            if offered is None or offered.copy.last_index < request.min_index:
                if offered is not None:
                    await self._withdraw(offered)
                offered = await self._offer()
        if self._node.has_wrong_data:
            raise errors.WRONG_DATA.status()
        offered.readers += 1
        try:
            await self._send(offered, request.offset if request.copy_id == offered.id else 0, call)
        finally:
            offered.readers -= 1
            offered.read_at = awake_time()
            if offered is not self._offered and not offered.readers:
                await _delete(offered.copy)

    async def _send(self, offered: _Offered, offset: int, call: Call) -> None:
        copy = offered.copy
        head = peer_pb2.SnapshotPart(
            copy_id=offered.id,
            size_bytes=copy.size_bytes,
            crc=copy.crc,
            last_included_index=copy.last_index,
            last_included_term=offered.last_term,
        )
        log.info("sending a snapshot", size_bytes=copy.size_bytes, offset=offset, index=copy.last_index)
        await call.send(head)
        due_at = current_time()
        read = partial(os.pread, copy.file.fileno(), config.SNAPSHOT_MESSAGE_BYTES)
        while data := await trio.to_thread.run_sync(read, offset):
            await call.send(peer_pb2.SnapshotPart(data=data))
            offset += len(data)
            due_at += len(data) / SNAPSHOT_BYTES_PER_S
            await trio.sleep_until(due_at)

    async def _offer(self) -> _Offered:
        index = self._node.tables.applied_index
        read = Read(read_nothing, linearizable=False, min_applied_index=index, needs_flush=True)
        await run_read(self._node.read, read)
        trimming = self._store.trimming
        with trimming.pinned_unless_failed(self, trimming.flushed_index):
            async with empty_change_buffer(self._node, self._store):
                copy = await trio.to_thread.run_sync(make_copy, self._store)
            last_term = self._node.tables.term_at(copy.last_index)
            if last_term is None:
                await _delete(copy)
                raise Status(errors.UNAVAILABLE, "raftd: the copy is too old: request a new snapshot")
        trimming.pin(self, copy.last_index)
        copy_id = secrets.randbits(63) + 1  # never 0, which a request has if there is nothing to resume
        self._offered = _Offered(copy_id, copy, last_term, awake_time())
        return self._offered


async def _delete(copy: Copy) -> None:
    """Delete a copy in a worker thread, since freeing a large file blocks."""
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(copy.file.close)
