"""Fetches a snapshot from the leader when it has trimmed entries that this node needs."""

from functools import partial
from typing import BinaryIO, Final, cast

import trio

from raftd import config
from raftd.kv import TABLES
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, MIB, SLOW_INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.client.connection import DialedStream
from raftd.shared.transport.stream import StreamEnded
from raftd.snapshots.compact_copy import write_all
from raftd.snapshots.disk_space import missing_bytes
from raftd.store import DiskFull, Store, StoreRefused
from raftd.store.files.directory import CORRUPT_FILE, SNAPSHOT_PART_FILE, sync_data
from raftd.store.snapshot import discard_part, stage_snapshot

log = get_logger()

SNAPSHOT_WINDOW_BYTES: Final = 24 * MIB
"""The flow-control window of a fetch. It sustains the sender's rate limit at round trips of 300 ms."""
SNAPSHOT_SILENCE_S: Final = 600.0
"""The fetch is retried if the leader sends nothing for this long. Before the first part, the leader writes a
copy, which takes a few seconds per GiB."""


class SnapshotFetcher:
    """A resumable snapshot download. Invariant: the file holds the first `received_bytes` of the copy that
    `_head` describes."""

    def __init__(self, store: Store, links: PeerLinks) -> None:
        self.is_ready = trio.Event()
        """Set when a snapshot is staged, to be installed at the node's next start."""
        self.received_bytes = 0
        self.writing = trio.Lock()
        """Held while `snapshot.part` is written, here or by a defragmentation."""
        self._store = store
        self._links = links
        self._part = store.files / SNAPSHOT_PART_FILE
        self._head = peer_pb2.SnapshotPart()
        """The first message of the stream, which has the copy's id, size and checksum, but no data."""
        self._leader = 0
        self._min_index = 0
        self._needed = trio.Event()
        self._last_reason = ""

    @property
    def size_bytes(self) -> int:
        """The size of the snapshot that is being fetched; 0 if there is none."""
        return self._head.size_bytes

    def need(self, leader: int, min_index: int = 0) -> None:
        """Request a snapshot from `leader` that reaches at least `min_index`."""
        self._leader = leader
        self._min_index = min_index
        self._needed.set()

    async def run(self) -> None:
        """Fetch a snapshot whenever one is needed, until one is staged or this is cancelled."""
        while not self.is_ready.is_set():
            await self._needed.wait()
            try:
                async with self.writing:
                    await self._fetch_and_stage()
            except (Status, StreamEnded, StoreRefused, DiskFull, OSError) as error:
                self._report(error)
                await trio.sleep(INTERVAL_S)
                self._needed = trio.Event()  # Raft requests the snapshot again if it is still needed

    async def _fetch_and_stage(self) -> None:
        try:
            await self._fetch(self._leader)
            await self._stage()
        except StoreRefused, DiskFull, OSError:
            # Discard the partial file: the log may need the space, and after a failed sync the disk may not
            # hold what the page cache shows.
            self._head, self.received_bytes = peer_pb2.SnapshotPart(), 0
            await trio.to_thread.run_sync(discard_part, self._store.files)
            raise

    def _report(self, error: Exception) -> None:
        """Log an error, unless it is the same as on the last attempt."""
        reason = getattr(error, "text", None) or str(error) or "the connection has ended"
        if reason != self._last_reason:
            self._last_reason = reason
            log.warning(
                "could not fetch the snapshot; retrying", reason=reason, received_bytes=self.received_bytes
            )

    async def _fetch(self, leader: int) -> None:
        """Receive the rest of the file. Raises Status, StreamEnded or OSError."""
        request = peer_pb2.SnapshotRequest(
            copy_id=self._head.copy_id, offset=self.received_bytes, min_index=self._min_index
        )
        async with self._links.snapshot(leader, request) as stream:
            stream.widen_window(SNAPSHOT_WINDOW_BYTES)
            head, *parts = await _received_parts(stream)
            if head.copy_id != self._head.copy_id:
                self._head, self.received_bytes = head, 0
                log.info("fetching a snapshot", leader=f"{leader:x}", size_bytes=self.size_bytes)
            await self._check_space()
            async with await trio.open_file(self._part, "ab", buffering=0) as file:
                await file.truncate(self.received_bytes)
                logged_at = current_time()
                while self.received_bytes < self.size_bytes:
                    data = b"".join(part.data for part in parts or await _received_parts(stream))
                    parts = []
                    await trio.to_thread.run_sync(write_all, cast(BinaryIO, file.wrapped), data)
                    await self._count_and_sync(len(data), file.fileno())
                    if current_time() >= logged_at + SLOW_INTERVAL_S:
                        logged_at = current_time()
                        percent = 100 * self.received_bytes // self.size_bytes
                        log.info("fetching a snapshot", percent=percent)

    async def _count_and_sync(self, count: int, descriptor: int) -> None:
        """Count received bytes, and sync periodically. Raises Status if disk space is running out."""
        synced = self.received_bytes // config.COPY_SYNCED_BYTES
        self.received_bytes += count
        if self.received_bytes // config.COPY_SYNCED_BYTES == synced:
            return
        await trio.to_thread.run_sync(sync_data, descriptor)
        await self._check_space()

    async def _check_space(self) -> None:
        """Raise Status unless the rest of the snapshot fits on the disk."""
        left_bytes = self.size_bytes - self.received_bytes
        if missing := await trio.to_thread.run_sync(missing_bytes, self._store, left_bytes):
            text = f"raftd: the snapshot needs {(missing >> 20) + 1} MiB more free disk space"
            raise Status(errors.RESOURCE_EXHAUSTED, text)

    async def _stage(self) -> None:
        """Verify the file and stage it for the next start. Raises StoreRefused, DiskFull or OSError."""
        head, store, trimming = self._head, self._store, self._store.trimming
        self._head, self.received_bytes = peer_pb2.SnapshotPart(), 0
        check = partial(
            stage_snapshot,
            store.files,
            TABLES,
            store.identity.member_id,
            head.last_included_index,
            head.last_included_term,
            head.crc,
            lambda: store.position.base_index <= head.last_included_index,
            trio.from_thread.check_cancelled,
        )

        def stage() -> None:
            check()
            (store.files / CORRUPT_FILE).unlink(missing_ok=True)

        # From now on, retain the entries after the snapshot, however many more this node applies.
        with trimming.pinned_unless_failed(self, head.last_included_index):
            await trio.to_thread.run_sync(stage)
        log.info("finished fetching a snapshot", index=head.last_included_index)
        self.is_ready.set()


async def _received_parts(stream: DialedStream) -> list[peer_pb2.SnapshotPart]:
    """Return the parts that have arrived, waiting for at least one. Raises StreamEnded, or Status after a
    long silence."""
    with Timeout(SNAPSHOT_SILENCE_S):
        return await stream.receive_all()
    raise Status(errors.DEADLINE_EXCEEDED, f"the leader has sent nothing for {SNAPSHOT_SILENCE_S:g} s")
