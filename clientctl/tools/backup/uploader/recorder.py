"""Watches all keys, and stores their changes as segments that continue one timeline."""

import math
from collections import deque
from contextlib import suppress
from typing import Never

import trio

from clientctl.errors import Compacted, HistoryForked, KeyValueError
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import Damaged, Diverged, Lost, Overtaken, Replaced, Spliced, StorageError
from clientctl.tools.backup.lineage import check_last_change, origin_of, read_hash
from clientctl.tools.backup.objects import SEGMENT, Check, Entry, RecordedEvents, Segment
from clientctl.tools.backup.snapshot_file import rows_of
from clientctl.tools.backup.uploader.attachment import Start, duplicates_of
from clientctl.tools.backup.uploader.chain import Chain
from clientctl.tools.backup.uploader.clock import has_passed
from clientctl.tools.backup.uploader.context import Context, in_thread
from clientctl.tools.backup.uploader.observer import read_auth, read_leases, read_members
from clientctl.tools.backup.uploader.source import Source
from raftd.shared.pb.rpc_pb2 import WatchResponse


class Recorder:
    """Continues a timeline, and reports a revision only after it has seen that the storage can restore it.

    Storing never depends on the cluster, so the last changes of a lost cluster still reach the backup.
    """

    def __init__(self, context: Context, source: Source, start: Start) -> None:
        self.tip = start.tip.entry
        self.chain = start.chain
        self.auth = self.tip.auth
        self.stored_bytes = 0
        """The size of the stored changes before compression."""
        self.own_check: Entry | None = None
        """The last verification by this uploader."""
        self._context = context
        self._source = source
        self._client = source.client
        self._status = context.status
        self._now_ms = context.clock.now_ms
        self._period_s = context.policy.interval_s * config.SEGMENT_SHARE
        self._start = start
        self._last_row = start.tip.last_row
        self._leases = self._stored_leases = start.tip.leases
        self._stored_ms = self.tip.end_ms
        self._received_revision = self.tip.revision
        self._batches: list[RecordedEvents] = []
        self._waiting_bytes = 0
        self._polls = deque[tuple[int, int]](maxlen=config.POLLS_MAX)
        """The time and the cluster's revision of each poll whose revision the backup has not reached yet."""
        self._segment_due = trio.Event()
        self._has_room = trio.Event()
        self._end_error: Exception | None = None

    async def run(self) -> Never:
        """Record until cancelled. Raises Overtaken, Diverged, Lost, Spliced, or KeyValueError if the watch
        is refused."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive_events)
            nursery.start_soon(self._poll_cluster)
            nursery.start_soon(self._audit)
            while True:
                await self._wait_until_due()
                self._segment_due = trio.Event()
                end_error = self._end_error
                await self._store()
                if end_error is not None:
                    break
            nursery.cancel_scope.cancel()
        assert self._end_error is not None
        raise self._end_error

    async def check_cluster(self) -> int:
        """Return the cluster's revision. Raises Diverged if it has been replaced, or KeyValueError."""
        revision = await self._source.revision()
        with suppress(Overtaken):  # harmless if the watch is ahead; otherwise, the watch reports it
            await check_last_change(self._client, self.tip.revision, self._last_row)
        return revision

    async def _wait_until_due(self) -> None:
        """Wait until the next segment is due. If cancelled, first store what has been received."""
        try:
            with trio.move_on_after(self._period_s + config.OBSERVATION_WAIT_S):
                await self._segment_due.wait()
        except trio.Cancelled:
            if self._batches:
                with trio.move_on_after(config.STOP_WAIT_S, shield=True):
                    await self._store()
            raise

    def _stop(self, error: Exception) -> None:
        if isinstance(error, Lost) or not self._end_error:  # the first error counts, but `Lost` overrides it
            self._end_error = error
        self._segment_due.set()

    async def _receive_events(self) -> None:
        start_revision = self._received_revision + 1
        try:
            async with self._client.watch(
                b"\0", from_key=True, start_revision=start_revision, fragment=True, timeout=math.inf
            ) as watch:
                while self._end_error is None:
                    self._buffer_events(await watch.receive())
                    if self._waiting_bytes >= config.SEGMENT_BYTES_MAX:
                        self._segment_due.set()
                        self._has_room = trio.Event()
                        await self._has_room.wait()
        except HistoryForked:
            self._stop(Diverged("the cluster has started a new history"))
        except Compacted:
            self._stop(
                Overtaken(f"the cluster has compacted the changes after revision {self._received_revision}")
            )
        except (KeyValueError, Diverged, Overtaken) as error:
            self._stop(error)

    def _buffer_events(self, response: WatchResponse) -> None:
        if not response.events or self._end_error is not None:
            return
        self._source.check(response.header)
        # Every revision has an event, so a gap means that changes were missed. That can happen because etcd
        # omits deletions at the compacted revision.
        revisions = {event.kv.mod_revision for event in response.events}
        if max(revisions) != self._received_revision + len(revisions):
            raise Overtaken(f"the cluster has skipped changes after revision {self._received_revision}")
        self._received_revision += len(revisions)
        self._batches.append(
            RecordedEvents(self._now_ms(), self._received_revision, response.SerializeToString())
        )
        self._waiting_bytes += len(self._batches[-1].response)

    async def _poll_cluster(self) -> None:
        """Poll the cluster once per period, and then make the next segment due."""
        while True:
            next_at = trio.current_time() + self._period_s
            try:
                asked_ms = self._now_ms()
                self._polls.append((asked_ms, await self.check_cluster()))
                leases, auth = await read_leases(self._client, self._leases), await read_auth(self._client)
                members = await read_members(self._client)
                await self._source.revision()  # raises if the replies may be from another cluster
                self._leases, self.auth, self._context.mark_writer.members = leases, auth, members
                self._status.succeeded("polling the cluster")
            except KeyValueError as error:
                self._status.failed("polling the cluster", error)
            except Diverged as error:
                if not isinstance(error, Replaced):
                    self._batches = []  # these events may be from the other lineage
                self._stop(error)
                return
            self._segment_due.set()
            await trio.sleep_until(next_at)

    async def _audit(self) -> None:
        """Periodically check that the storage has everything that a restore needs, and that what other
        uploaders store matches this cluster."""
        activity = "checking the storage"
        checked_entries = list[Entry]()
        while True:
            await trio.sleep(self._context.policy.audit_interval_s)
            try:
                foreign_entries = await self._audit_chain()
                marks = await in_thread(self._context.repository.marks)
                self._status.succeeded(activity)
                if duplicates := duplicates_of(self.tip.timeline, marks) - self._start.duplicates:
                    return self._stop(
                        Diverged(f"timeline {max(duplicates).number} may also belong to this cluster")
                    )
                checked_entries = [entry for entry in checked_entries if entry in foreign_entries]
                for entry in foreign_entries:
                    if entry not in (*checked_entries, self.own_check):
                        with suppress(Damaged, Overtaken, KeyValueError):
                            await self._check_foreign_object(entry)
                            checked_entries.append(entry)
            except StorageError as error:
                self._status.failed(activity, error)
            except Lost as error:
                return self._on_lost(error)
            except Diverged:
                number = self.tip.timeline.number
                return self._stop(Spliced(f"timeline {number} contains changes from a clone of the cluster"))

    async def _audit_chain(self) -> list[Entry]:
        """Check that the chain is whole, and return its `foreign_objects`."""

        def audit(chain: Chain) -> list[Entry]:
            return chain.foreign_objects(chain.check_all(self._context.repository))

        chain = self.chain
        try:
            return await in_thread(audit, chain)
        except Lost:
            if chain is self.chain:
                raise
        # The chain has changed meanwhile, so the audit may have seen our own failed verification.
        return await in_thread(audit, self.chain)

    async def _check_foreign_object(self, entry: Entry) -> None:
        """Raise Diverged if another uploader's segment or check is not of this cluster."""
        repository = self._context.repository
        if entry.kind == SEGMENT:
            segment = await in_thread(repository.get_record, entry, Segment)
            await check_last_change(self._client, entry.revision, segment.last_row)
            return
        check = await in_thread(repository.get_record, entry, Check)
        await check_last_change(self._client, entry.revision, None)
        reply = await read_hash(self._client, entry.revision)
        if reply.compact_revision == check.compacted_revision and reply.hash != check.hash:
            raise Diverged(f"the cluster's HashKV does not match {entry.name}")

    def _on_lost(self, error: Lost) -> None:
        self._status.lost()
        self._stop(error)

    async def _store(self) -> None:
        """Store what has been received, and report it. Retries for as long as the storage fails."""
        batches, self._batches, self._waiting_bytes = self._batches, [], 0
        self._has_room.set()
        pending = self._cut_segment(batches)
        complete_ms = 0
        new_tip = pending[0] if pending else self.tip
        while self._polls and self._polls[0][1] <= new_tip.revision:
            complete_ms = self._polls.popleft()[0]
        while True:
            try:
                if pending:
                    await self._append_segment(*pending)
                    pending = None
                return await self._report(complete_ms)
            except StorageError as error:
                await trio.sleep(self._status.failed("storing changes", error, blocks_backup=True))
            except Lost as error:
                return self._on_lost(error)

    def _cut_segment(self, batches: list[RecordedEvents]) -> tuple[Entry, Segment] | None:
        """Return the next segment; None if nothing has changed and no heartbeat is due."""
        tip = self.tip
        now_ms = self._now_ms()
        if batches:
            begin_ms = min(batches[0].seen_ms, now_ms)
            end_ms = now_ms
            revision = batches[-1].revision
        else:
            is_current = bool(self._polls) and self._polls[-1][1] <= tip.revision
            has_changed = (self._leases, self.auth) != (self._stored_leases, tip.auth)
            if not is_current or not (has_changed or has_passed(config.HEARTBEAT_S, self._stored_ms, now_ms)):
                return None
            # Only their times order the objects of one revision.
            begin_ms = end_ms = max(now_ms, tip.end_ms + 1)
            revision = tip.revision
        entry = Entry(tip.timeline, SEGMENT, begin_ms, end_ms, tip.revision, revision, self.auth)
        return entry, Segment(1, tip.name, batches, self._leases, self._last_row)

    async def _append_segment(self, entry: Entry, segment: Segment) -> None:
        repository, chain = self._context.repository, self.chain

        def put() -> Entry:
            chain.check_last(repository)
            if segment.batches:
                segment.last_row = max(rows_of(WatchResponse.FromString(segment.batches[-1].response).events))
            return repository.put_record(entry, segment)

        self.tip = await in_thread(put)
        self.chain = self.chain.extended(self.tip)
        self._last_row, self._stored_leases, self._stored_ms = (
            segment.last_row,
            segment.leases,
            self._now_ms(),
        )
        self.stored_bytes += sum(len(batch.response) for batch in segment.batches)
        self._context.stored_at = trio.current_time()

    async def _report(self, complete_ms: int) -> None:
        """Report the tip's revision as stored, if it can be restored now."""
        context, tip, chain = self._context, self.tip, self.chain

        def confirm() -> int:
            chain.check_ends(context.repository)
            return context.mark_writer.confirm(tip.timeline, origin_of(self._source.lineage), chain.revision)

        reached = max(self._start.reached, await in_thread(confirm))
        has_failed = self.chain.has_failed or isinstance(self._end_error, Lost)
        # If the timeline has lost its newest objects, a restore fails until the chain is back at the revision
        # `reached`.
        if not has_failed and chain.base == self.chain.base and chain.revision >= reached:
            self._status.stored(tip.revision, complete_ms)
        self._status.succeeded("storing changes", resumes_backup=True)
