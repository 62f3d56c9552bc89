"""Keeps a backup current: finds the cluster's timeline, records it, and takes, verifies and expires
snapshots.

Uploaders need no coordination. Objects are immutable and named by their content, and a replay skips what
overlaps.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Never

import trio
from trio.to_thread import run_sync

from clientctl.backup import config
from clientctl.backup.catalog import Timeline
from clientctl.backup.errors import BackupError, Damaged, Diverged, Overtaken, StorageError
from clientctl.backup.health import Health
from clientctl.backup.lineage import check_continues, current_header, descends_from
from clientctl.backup.objects import (
    FAILED,
    SEGMENT,
    SNAPSHOT,
    VERIFIED,
    Check,
    Entry,
    Row,
    Segment,
    TimelineId,
)
from clientctl.backup.observer import read_auth
from clientctl.backup.recorder import Recorder
from clientctl.backup.repository import Repository
from clientctl.backup.retention import delete_expired
from clientctl.backup.snapshot_file import SnapshotFile
from clientctl.backup.storage import Storage
from clientctl.backup.times import now_ms
from clientctl.backup.verification import compare
from clientctl.client import Client
from clientctl.errors import KeyValueError, NotDone
from raftd.shared import errors
from raftd.shared.bolt.reader import NotBolt
from raftd.shared.pb.rpc_pb2 import HashKVResponse

_FAILURES = (KeyValueError, BackupError, OSError, NotBolt)

Tip = tuple[Entry, Row | None, dict[int, int]]
"""An object to continue from, its newest version, and its leases."""


class OtherCluster(BackupError):
    """The URL holds the backup of an unrelated cluster."""


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """A snapshot in a local file."""

    path: Path
    cluster_id: int
    time_ms: int
    auth: int
    revision: int
    last_row: Row | None
    leases: dict[int, int]


class Uploader:
    """With `new_timeline`, a cluster that cannot be shown to descend from the backup is accepted, once."""

    def __init__(
        self,
        client: Client,
        storage: Storage,
        policy: config.Policy,
        health: Health,
        *,
        new_timeline: bool = False,
        clock: Callable[[], int] = now_ms,
    ) -> None:
        self._client = client
        self._repository = Repository(storage, lambda label, done, total: trio.from_thread.check_cancelled())
        self._policy = policy
        self._health = health
        self._accepts_stranger = new_timeline
        self._clock = clock
        self._base: Entry | None = None
        """The newest snapshot, unless it has failed its verification."""
        self._verify_at_ms = 0
        self._bytes_at_snapshot = 0

    async def run(self) -> Never:
        """Back up until cancelled. Raises OtherCluster. Other failures are raised only at the start, where
        they point to a wrong setting; later they are retried."""
        recorder = await self._attach()
        self._accepts_stranger = False
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._maintain, recorder)
                nursery.start_soon(self._report_age)
                try:
                    await recorder.run()
                except _FAILURES as error:
                    ended = error
                nursery.cancel_scope.cancel()
            recorder = await self._reattach(ended)

    async def _reattach(self, ended: Exception) -> Recorder:
        self._health.say(str(ended))
        await trio.sleep(self._policy.interval_s)
        while True:
            try:
                recorder = await self._attach(is_overtaken=isinstance(ended, Overtaken))
            except OtherCluster:
                raise
            except _FAILURES as error:
                await trio.sleep(self._health.failed("resuming", error))
            else:
                self._health.succeeded("resuming")
                return recorder

    # Finding the timeline

    async def _attach(self, *, is_overtaken: bool = False) -> Recorder:
        """Return a recorder that continues the cluster's timeline, after a first snapshot if one is
        needed."""
        cluster_id = (await current_header(self._client)).cluster_id
        await read_auth(self._client)  # fails early without an administrator's rights
        timelines = await run_sync(self._repository.timelines, abandon_on_cancel=True)
        own = next((it for it in reversed(timelines) if it.id.cluster_id == cluster_id), None)
        tip = await run_sync(self._read_tip, own) if own else None
        if own and tip:
            try:
                await check_continues(self._client, *tip[:2])
                self._base = own.snapshots[-1]
            except Overtaken as error:
                self._health.say(f"{error}: taking a new snapshot")
                is_overtaken = True
            except Diverged:
                own = None
        if not own or not tip or is_overtaken:
            async with self._fetch_snapshot() as snapshot:
                if snapshot.cluster_id != cluster_id:
                    raise Diverged("the endpoints belong to different clusters: give those of one")
                identity = own.id if own else await self._begin_timeline(timelines, snapshot)
                tip = await self._store_snapshot(identity, snapshot), snapshot.last_row, snapshot.leases
        verified = own.of_kind(VERIFIED) if own else []
        self._health.verified_ms = max((it.end_ms for it in verified), default=0)
        self._verify_at_ms = self._bytes_at_snapshot = 0
        self._health.say(f"backing up timeline {tip[0].timeline.number} from revision {tip[0].revision}")
        return Recorder(
            self._client, self._repository, self._health, self._clock, self._policy.interval_s, *tip
        )

    def _read_tip(self, timeline: Timeline) -> Tip | None:
        """Return the newest restorable object that is intact. Blocks."""
        while spans := timeline.spans():
            entry = spans[-1].last
            try:
                if entry.kind == SEGMENT:
                    segment = self._repository.get_record(entry, Segment)
                    return entry, segment.last_row, segment.leases
                with TemporaryDirectory(prefix="raftd-backup-") as directory:
                    self._repository.get_file(entry, Path(directory) / SNAPSHOT)
                    return entry, *_describe(Path(directory) / SNAPSHOT)[1:]
            except Damaged:
                timeline = timeline.without({entry.name})
        return None

    async def _begin_timeline(self, timelines: list[Timeline], snapshot: _Snapshot) -> TimelineId:
        def is_ancestor(timeline: Timeline) -> bool:
            return descends_from(self._repository, timeline, snapshot.path, snapshot.revision)

        needs_ancestor = timelines and not self._accepts_stranger
        if needs_ancestor and not await run_sync(any, map(is_ancestor, reversed(timelines))):
            raise OtherCluster(
                f"this URL has the backup of another cluster ({timelines[-1].id.cluster_id:x}): give "
                f"another URL, or --new-timeline if cluster {snapshot.cluster_id:x} is its successor"
            )
        return TimelineId(timelines[-1].id.number + 1 if timelines else 1, snapshot.cluster_id)

    # Snapshots

    @asynccontextmanager
    async def _fetch_snapshot(self) -> AsyncIterator[_Snapshot]:
        directory = await run_sync(lambda: TemporaryDirectory(prefix="raftd-backup-"))
        try:
            path = Path(directory.name) / SNAPSHOT
            auth = await read_auth(self._client)
            with trio.move_on_after(config.SNAPSHOT_TIMEOUT_S) as waiting:
                await self._client.save_snapshot(path)
            if waiting.cancelled_caught:
                raise NotDone(errors.DEADLINE_EXCEEDED, "the snapshot has not arrived in time")
            time_ms = self._clock()
            auth = auth if auth == await read_auth(self._client) else 0
            cluster_id = (await current_header(self._client)).cluster_id
            # Only the file knows its revision: the cluster has moved on since.
            yield _Snapshot(path, cluster_id, time_ms, auth, *await run_sync(_describe, path))
        finally:
            with trio.CancelScope(shield=True):
                await run_sync(directory.cleanup)

    async def _store_snapshot(self, timeline: TimelineId, snapshot: _Snapshot) -> Entry:
        time_ms, revision = snapshot.time_ms, snapshot.revision
        entry = Entry(timeline, SNAPSHOT, time_ms, time_ms, revision, revision, snapshot.auth)
        self._base = await run_sync(self._repository.put_file, entry, snapshot.path, abandon_on_cancel=True)
        self._verify_at_ms = 0
        self._health.say(f"stored a snapshot of revision {revision}")
        return self._base

    def _needs_snapshot(self, recorder: Recorder) -> bool:
        base = self._base
        return (
            base is None
            or base.auth != recorder.auth
            or self._clock() - base.end_ms >= self._policy.snapshot_interval_s * 1000
            or recorder.stored_bytes - self._bytes_at_snapshot
            >= max(config.SNAPSHOT_AFTER_BYTES, base.size_bytes)
        )

    async def _maintain(self, recorder: Recorder) -> None:
        """Take snapshots, verify, and delete what has expired, each when it is due."""
        activity, rested_at = "taking or verifying a snapshot", 0.0
        while True:
            try:
                began = trio.current_time()
                if self._needs_snapshot(recorder) and began >= rested_at:
                    async with self._fetch_snapshot() as snapshot:
                        await recorder.check_cluster()
                        await self._store_snapshot(recorder.tip.timeline, snapshot)
                    self._bytes_at_snapshot = recorder.stored_bytes
                    took_s = trio.current_time() - began
                    rested_at = trio.current_time() + config.SNAPSHOT_REST_FACTOR * took_s
                if self._base and self._clock() >= self._verify_at_ms:
                    await self._verify(recorder, self._base)
                    self._verify_at_ms = self._clock() + round(self._policy.verify_interval_s * 1000)
                    await run_sync(delete_expired, self._repository, self._policy, self._clock())
                    self._health.succeeded(activity)
            except _FAILURES as error:
                await trio.sleep(self._health.failed(activity, error, config.MAINTENANCE_PAUSE_MAX_S))
            await self._health.changed.wait()

    # Verification

    async def _verify(self, recorder: Recorder, base: Entry) -> None:
        """Compare a replay from `base` with the cluster, and store the result. Raises BackupError."""
        reply = await self._read_hash()
        await recorder.check_cluster()
        revision = reply.hash_revision or reply.header.revision
        if revision < base.revision:
            raise NotDone(errors.UNAVAILABLE, "the member that gave its HashKV is behind the backup")
        while recorder.tip.revision < revision:
            await self._health.changed.wait()
        check = Check(1, reply.hash, reply.compact_revision, base.name)
        timelines = await run_sync(self._repository.timelines, abandon_on_cancel=True)
        timeline = next((it for it in timelines if it.id == base.timeline), Timeline(base.timeline, ()))
        failure = None
        try:
            await run_sync(compare, self._repository, timeline, revision, check)
        except StorageError:
            raise
        except BackupError as error:
            failure, self._base = error, None  # a new snapshot makes later moments restorable
        kind = FAILED if failure else VERIFIED
        entry = Entry(base.timeline, kind, base.end_ms, self._clock(), base.revision, revision)
        await run_sync(self._repository.put_record, entry, check, abandon_on_cancel=True)
        if failure:
            raise failure
        self._health.verified_ms = entry.end_ms
        self._health.say(f"verified revision {revision}")

    async def _read_hash(self) -> HashKVResponse:
        *others, last = self._client.endpoints
        for endpoint in others:
            with suppress(KeyValueError):
                await self._client.health(endpoint)
                return await self._client.hash_kv(endpoint, timeout=config.HASH_TIMEOUT_S)
        return await self._client.hash_kv(last, timeout=config.HASH_TIMEOUT_S)

    async def _report_age(self) -> None:
        """Tell the endpoints how old the backup is, for the status pages of proxies."""
        while True:
            await trio.sleep(self._policy.interval_s)
            for endpoint in self._client.endpoints if self._health.complete_ms else ():
                with suppress(KeyValueError):
                    age_ms = max(0, self._clock() - self._health.complete_ms)
                    await self._client.report_backup_age(endpoint, age_ms)


def _describe(path: Path) -> tuple[int, Row | None, dict[int, int]]:
    """Return a snapshot's revision, newest version and leases. Blocks."""
    with SnapshotFile(path) as file:
        last_row = file.last_row()
        return file.revision(last_row), last_row, file.leases()
