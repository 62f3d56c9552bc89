"""Streams a backup to a client: a snapshot in etcd's format, which `etcdctl snapshot restore` accepts."""

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from typing import BinaryIO, cast

import trio

from raftd import config
from raftd.backup.snapshot_writer import write_snapshot
from raftd.node.read import Read, read_nothing
from raftd.services.response_header import Headers
from raftd.services.unary import Unary
from raftd.shared.log import get_logger
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.call import Call
from raftd.snapshots.compact_copy import check_disk_space, refused_if_full
from raftd.store import Store

log = get_logger()


class Snapshots:
    """Creates one snapshot at a time, because each occupies a core and disk space for a while."""

    def __init__(self, unary: Unary, headers: Headers, store: Store, revision: Callable[[], int]) -> None:
        self._unary = unary
        self._headers = headers
        self._store = store
        self._revision = revision
        self._making = trio.Lock()

    async def snapshot(self, request: rpc_pb2.SnapshotRequest, call: Call) -> None:
        """Send a snapshot that includes all acknowledged writes or, without a quorum, everything that this
        node has applied."""
        flushed = Read(read_nothing, needs_flush=True, internal=True)
        unapplied = await self._unary.read_latest(flushed, call.deadline)
        if unapplied is not None:
            log.warning(
                "saving a snapshot without a quorum: it may be missing recent writes",
                unapplied_entries=unapplied,
            )
        async with self._making:
            file, left_bytes = await trio.to_thread.run_sync(self._make)
        with file:
            while data := await trio.to_thread.run_sync(file.read, config.SNAPSHOT_MESSAGE_BYTES):
                left_bytes -= len(data)
                header = self._headers.header(self._revision())
                part = rpc_pb2.SnapshotResponse(
                    header=header, remaining_bytes=left_bytes, blob=data, unapplied_entries=unapplied
                )
                await call.send(part)

    def _make(self) -> tuple[BinaryIO, int]:
        """Write the snapshot to an unnamed temporary file, and return the file and its size. Raises Status if
        the disk is too full, or trio.Cancelled if the client has disconnected."""
        check_disk_space(self._store)
        with refused_if_full(self._store), ExitStack() as stack:
            file = cast(BinaryIO, stack.enter_context(tempfile.TemporaryFile(dir=self._store.files)))
            with self._store.read() as reader:
                size_bytes = write_snapshot(
                    reader, file, trio.from_thread.check_cancelled, self._headers.cluster_id
                )
            file.seek(0)
            stack.pop_all()  # keep the file open for the caller
        return file, size_bytes
