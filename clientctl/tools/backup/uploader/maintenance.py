"""Takes snapshots and verifies the backup beside a recorder, each when it is due."""

from dataclasses import replace
from typing import Never

import trio
from trio.to_thread import run_sync

from clientctl.errors import NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import BackupError, StorageError
from clientctl.tools.backup.lineage import read_hash
from clientctl.tools.backup.objects import FAILED, VERIFIED, Check, Entry
from clientctl.tools.backup.uploader.clock import has_passed
from clientctl.tools.backup.uploader.context import FAILURES, Context, in_thread
from clientctl.tools.backup.uploader.recorder import Recorder
from clientctl.tools.backup.uploader.snapshots import fetch_snapshot, store_snapshot
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.uploader.space import SizeLimit
from clientctl.tools.backup.verification import compare
from raftd.shared import errors


class Maintenance:
    def __init__(self, context: Context, source: Source, recorder: Recorder, limit: SizeLimit) -> None:
        self._context = context
        self._source = source
        self._recorder = recorder
        self._limit = limit
        self._snapshot_ms = recorder.chain.base.end_ms
        self._verified_ms = 0
        self._bytes_at_snapshot = 0

    async def run(self) -> Never:
        activity, next_snapshot_at = "taking or verifying a snapshot", 0.0
        health, policy, clock = self._context.health, self._context.policy, self._context.clock
        while True:
            try:
                began = trio.current_time()
                if self._needs_snapshot() and (began >= next_snapshot_at or self._has_outgrown_limit()):
                    await self._take_snapshot()
                    took_s = trio.current_time() - began
                    next_snapshot_at = trio.current_time() + config.SNAPSHOT_REST_FACTOR * took_s
                is_due = has_passed(policy.verify_interval_s, self._verified_ms, clock.now_ms())
                if is_due and not self._recorder.chain.has_failed:
                    await self._verify(self._recorder.chain.base)
                    health.succeeded(activity)
                    await self._limit.apply(self._recorder.tip.timeline)
            except FAILURES as error:
                await trio.sleep(health.failed(activity, error, config.MAINTENANCE_PAUSE_MAX_S))
            await health.changed.wait()

    def _needs_snapshot(self) -> bool:
        recorder, context = self._recorder, self._context
        base = recorder.chain.base
        return (
            recorder.chain.has_failed
            or base.auth != recorder.auth
            or has_passed(context.policy.snapshot_interval_s, self._snapshot_ms, context.clock.now_ms())
            or recorder.stored_bytes - self._bytes_at_snapshot
            >= max(config.SNAPSHOT_AFTER_BYTES, base.size_bytes)
            or self._has_outgrown_limit(base.size_bytes)
        )

    def _has_outgrown_limit(self, changes_bytes: int = 0) -> bool:
        """True if only a new snapshot can bring the backup within its size limit, and the changes since the
        last one take more than this."""
        least_bytes = max(changes_bytes, config.EARLY_SNAPSHOT_BYTES_MIN)
        return self._limit.excess_in(self._recorder.chain.segments) > least_bytes

    async def _take_snapshot(self) -> None:
        recorder = self._recorder
        async with fetch_snapshot(self._context, self._source) as snapshot:
            await recorder.check_cluster()
            base = await store_snapshot(self._context, recorder.tip.timeline, snapshot, [recorder.chain.base])
        recorder.chain = recorder.chain.rebased(base)
        self._snapshot_ms, self._verified_ms = snapshot.time_ms, 0
        self._bytes_at_snapshot = recorder.stored_bytes

    async def _verify(self, base: Entry) -> None:
        """Compare a replay from `base` with the cluster, and store the result. Raises BackupError."""
        recorder, repository, health = self._recorder, self._context.repository, self._context.health
        reply = await read_hash(self._source.client)
        await recorder.check_cluster()
        revision = reply.hash_revision or reply.header.revision
        if revision < base.revision or reply.header.cluster_id != self._source.cluster_id:
            raise NotDone(errors.UNAVAILABLE, "the member that gave its HashKV is behind the backup")
        failures = health.storage_failures
        while recorder.tip.revision < revision:
            if health.storage_failures > failures and self._has_outgrown_limit(base.size_bytes):
                raise StorageError("the changes to verify cannot be stored")
            await health.changed.wait()
        check = Check(
            format=1, hash=reply.hash, compacted_revision=reply.compact_revision, snapshot=base.name
        )
        timeline = Timeline(base.timeline, await in_thread(repository.entries, base.timeline.folder))
        failure = None
        try:
            await run_sync(compare, repository, timeline, revision, check)
        except StorageError:
            raise
        except BackupError as error:
            # A new snapshot makes later moments restorable.
            failure, recorder.chain = error, replace(recorder.chain, has_failed=True)
            health.lost()
        kind, now_ms = FAILED if failure else VERIFIED, self._context.clock.now_ms()
        entry = Entry(base.timeline, kind, base.end_ms, now_ms, base.revision, revision)
        recorder.own_check = await in_thread(repository.put_record, entry, check)
        if failure:
            raise failure
        health.verified_ms = self._verified_ms = now_ms
        health.say(f"verified revision {revision}")
