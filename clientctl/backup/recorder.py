"""Watches all keys, and stores their changes as segments that continue one timeline."""

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Never

import trio

from clientctl.backup import config
from clientctl.backup.errors import Diverged, Overtaken, StorageError
from clientctl.backup.health import Health
from clientctl.backup.lineage import check_continues, current_header
from clientctl.backup.objects import SEGMENT, Batch, Entry, Row, Segment
from clientctl.backup.observer import read_auth, read_leases
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import rows_of
from clientctl.client import Client
from clientctl.errors import Compacted, KeyValueError
from raftd.shared.pb.rpc_pb2 import WatchResponse


class Recorder:
    """Continues from `tip`, an object whose newest version is `last_row` and that recorded `leases`.

    Storing never depends on the cluster, so the last changes of a lost cluster still reach the backup.
    """

    def __init__(
        self,
        client: Client,
        repository: Repository,
        health: Health,
        clock: Callable[[], int],
        interval_s: float,
        tip: Entry,
        last_row: Row | None,
        leases: dict[int, int],
    ) -> None:
        self.tip = tip
        self.auth = tip.auth
        self.stored_bytes = 0
        """The size of the stored changes before compression."""
        self._client = client
        self._repository = repository
        self._health = health
        self._clock = clock
        self._period_s = interval_s * config.SEGMENT_SHARE
        self._last_row = last_row
        self._leases = self._stored_leases = leases
        self._received = tip.revision
        self._batches: list[Batch] = []
        self._waiting_bytes = 0
        self._marks = deque[tuple[int, int]](maxlen=config.MARKS_MAX)
        """Times, and the cluster's revision at each, that the backup has not reached yet."""
        self._is_due = trio.Event()
        self._has_room = trio.Event()
        self._end: Exception | None = None

    async def run(self) -> Never:
        """Record until cancelled. Raises Overtaken, Diverged, or KeyValueError if the watch is refused."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive)
            nursery.start_soon(self._observe)
            while True:
                await self._until_due()
                self._is_due = trio.Event()
                end = self._end
                await self._store()
                if end is not None:
                    break
            nursery.cancel_scope.cancel()
        assert end is not None
        raise end

    async def check_cluster(self) -> int:
        """Return the cluster's revision. Raises Diverged if it has been replaced, or KeyValueError."""
        with suppress(Overtaken):  # the watch may be ahead of the tip, and reports it otherwise
            return await check_continues(self._client, self.tip, self._last_row)
        return (await current_header(self._client)).revision

    async def _until_due(self) -> None:
        """Wait for the next cut. If cancelled, first store what has been received."""
        try:
            with trio.move_on_after(self._period_s + config.OBSERVATION_WAIT_S):
                await self._is_due.wait()
        except trio.Cancelled:
            if self._batches:
                with trio.move_on_after(config.STOP_WAIT_S, shield=True):
                    await self._store()
            raise

    def _stop(self, error: Exception) -> None:
        self._end = self._end or error
        self._is_due.set()

    async def _receive(self) -> None:
        start = self._received + 1
        try:
            async with self._client.watch(
                b"\0", from_key=True, start_revision=start, fragment=True, timeout=math.inf
            ) as watch:
                while self._end is None:
                    self._take(await watch.receive())
                    if self._waiting_bytes >= config.SEGMENT_BYTES_MAX:
                        self._is_due.set()
                        self._has_room = trio.Event()
                        await self._has_room.wait()
        except Compacted:
            self._stop(Overtaken(f"the cluster has compacted the changes after revision {self._received}"))
        except (KeyValueError, Diverged, Overtaken) as error:
            self._stop(error)

    def _take(self, response: WatchResponse) -> None:
        if not response.events or self._end is not None:
            return
        if response.header.cluster_id != self.tip.timeline.cluster_id:
            raise Diverged(f"the cluster does not continue timeline {self.tip.timeline.number}")
        # Every revision has an event, but etcd omits deletions at the compacted revision.
        revisions = {event.kv.mod_revision for event in response.events}
        if max(revisions) != self._received + len(revisions):
            raise Overtaken(f"the cluster has skipped changes after revision {self._received}")
        self._received += len(revisions)
        self._batches.append(Batch(self._clock(), self._received, response.SerializeToString()))
        self._waiting_bytes += len(self._batches[-1].response)

    async def _observe(self) -> None:
        """Poll the cluster once per period, and then have a segment cut."""
        while True:
            next_at = trio.current_time() + self._period_s
            try:
                asked_ms = self._clock()
                self._marks.append((asked_ms, await self.check_cluster()))
                self._leases = await read_leases(self._client, self._leases)
                self.auth = await read_auth(self._client)
                self._health.succeeded("polling the cluster")
            except KeyValueError as error:
                self._health.failed("polling the cluster", error)
            except Diverged as error:
                self._batches = []  # they may be of the other history
                self._stop(error)
                return
            self._is_due.set()
            await trio.sleep_until(next_at)

    async def _store(self) -> None:
        """Store what has been received, if there is any news. Retries for as long as the storage fails."""
        batches, self._batches, self._waiting_bytes = self._batches, [], 0
        self._has_room.set()
        tip, leases = self.tip, self._leases
        revision = batches[-1].revision if batches else tip.revision
        end_ms = max(self._clock(), tip.end_ms)
        is_current = bool(self._marks) and self._marks[-1][1] <= revision
        has_news = (leases, self.auth) != (self._stored_leases, tip.auth)
        if batches or (is_current and (has_news or end_ms - tip.end_ms >= config.HEARTBEAT_S * 1000)):
            begin_ms = batches[0].seen_ms if batches else end_ms
            entry = Entry(tip.timeline, SEGMENT, begin_ms, end_ms, tip.revision, revision, self.auth)
            segment = Segment(1, tip.name, batches, leases, self._last_row)
            while True:
                try:
                    self.tip = await trio.to_thread.run_sync(
                        self._put, entry, segment, abandon_on_cancel=True
                    )
                    break
                except StorageError as error:
                    await trio.sleep(self._health.failed("storing changes", error))
            self._last_row, self._stored_leases = segment.last_row, leases
            self.stored_bytes += sum(len(batch.response) for batch in batches)
        self._health.revision = revision
        while self._marks and self._marks[0][1] <= revision:
            self._health.complete_ms = self._marks.popleft()[0]
        self._health.succeeded("storing changes")

    def _put(self, entry: Entry, segment: Segment) -> Entry:
        if segment.batches:
            segment.last_row = max(rows_of(WatchResponse.FromString(segment.batches[-1].response).events))
        return self._repository.put_record(entry, segment)
