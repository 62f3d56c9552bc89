"""Takes snapshots and verifies the backup on schedule, while a recorder is running."""

from dataclasses import replace
from typing import Never

import trio
from trio.to_thread import run_sync

from clientctl.errors import NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import StorageError
from clientctl.tools.backup.lineage import check_of, read_hash
from clientctl.tools.backup.objects import FAILED, VERIFIED, Entry
from clientctl.tools.backup.uploader.clock import has_passed
from clientctl.tools.backup.uploader.context import FAILURES, Context, in_thread
from clientctl.tools.backup.uploader.limit_enforcement import SizeLimit
from clientctl.tools.backup.uploader.recorder import Recorder
from clientctl.tools.backup.uploader.snapshots import fetch_snapshot, store_snapshot
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.verification import failure_of
from raftd.shared import errors


class Maintenance:
    def __init__(self, context: Context, source: Source, recorder: Recorder, limit: SizeLimit) -> None:
        self._context = context
        self._source = source
        self._recorder = recorder
        self._limit = limit
        self._snapshot_ms = recorder.chain.base.end_ms
        self._verified_ms = 0
        """When the newest snapshot was last verified; 0 if it has not been yet."""
        self._bytes_at_snapshot = 0

    async def run(self) -> Never:
        activity = "taking or verifying a snapshot"
        next_snapshot_at = 0.0
        status, policy, clock = self._context.status, self._context.policy, self._context.clock
        while True:
            try:
                began = trio.current_time()
                has_rested = began >= next_snapshot_at
                is_wanted = self._needs_snapshot() and (has_rested or self._would_snapshot_free_space())
                if is_wanted and not await self._must_verify_first():
                    await self._take_snapshot()
                    took_s = trio.current_time() - began
                    next_snapshot_at = trio.current_time() + config.SNAPSHOT_REST_FACTOR * took_s
                is_due = has_passed(policy.verify_interval_s, self._verified_ms, clock.now_ms())
                if is_due and not self._recorder.chain.has_failed:
                    await self._verify(self._recorder.chain.base)
                    status.succeeded(activity)
                    await self._limit.apply(self._recorder.tip.timeline)
            except FAILURES as error:
                await trio.sleep(status.failed(activity, error, config.MAINTENANCE_PAUSE_MAX_S))
            await status.changed.wait()

    def _needs_snapshot(self) -> bool:
        recorder, context = self._recorder, self._context
        base = recorder.chain.base
        bytes_since_snapshot = recorder.stored_bytes - self._bytes_at_snapshot
        return (
            recorder.chain.has_failed
            or base.auth != recorder.auth
            or has_passed(context.policy.snapshot_interval_s, self._snapshot_ms, context.clock.now_ms())
            or bytes_since_snapshot >= max(config.SNAPSHOT_AFTER_BYTES, base.size_bytes)
            or self._would_snapshot_free_space(base.size_bytes)
        )

    async def _must_verify_first(self) -> bool:
        """True if another snapshot would only add to a backup that exceeds its limit. Objects after the last
        verified snapshot are never deleted, so unverified snapshots would pile up if verifications kept being
        interrupted."""
        chain = self._recorder.chain
        if self._verified_ms or chain.has_failed or chain.base.auth != self._recorder.auth:
            return False
        await self._limit.apply(self._recorder.tip.timeline)
        return self._limit.is_outgrown and not self._would_snapshot_free_space(chain.base.size_bytes)

    def _would_snapshot_free_space(self, changes_bytes: int = 0) -> bool:
        """True if a new snapshot is needed so that the present chain can be deleted. That is so if the chain
        takes half of the size limit and consists mostly of segments, or if the backup has outgrown the limit
        and the chain's segments take more than `changes_bytes`."""
        chain, least_bytes = self._recorder.chain, config.EARLY_SNAPSHOT_BYTES_MIN
        # The chain can be deleted only once its successor is stored and verified, so both must fit.
        segments_bytes = sum(segment.size_bytes for segment in chain.segments)
        is_long = segments_bytes > max(chain.base.size_bytes, least_bytes)
        if is_long and self._limit.is_half_taken_by([chain.base, *chain.segments]):
            return True
        return self._limit.excess_in(chain.segments) > max(changes_bytes, least_bytes)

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
        recorder = self._recorder
        repository = self._context.repository
        status = self._context.status
        reply = await read_hash(self._source.client)
        await recorder.check_cluster()
        revision = reply.hash_revision or reply.header.revision
        if revision < base.revision or reply.header.cluster_id != self._source.cluster_id:
            raise NotDone(errors.UNAVAILABLE, "the member that provided the HashKV is behind the backup")
        failures_before = status.storage_failures
        while recorder.tip.revision < revision:
            if status.storage_failures > failures_before and self._would_snapshot_free_space(base.size_bytes):
                raise StorageError("the changes to verify cannot be stored")
            await status.changed.wait()
        check = check_of(reply, base)
        timeline = Timeline(base.timeline, await in_thread(repository.entries, base.timeline.folder))
        if failure := await run_sync(failure_of, repository, timeline, revision, check):
            recorder.chain = replace(recorder.chain, has_failed=True)  # this causes a new snapshot
            status.lost()
        kind = FAILED if failure else VERIFIED
        now_ms = self._context.clock.now_ms()
        entry = Entry(base.timeline, kind, base.end_ms, now_ms, base.revision, revision)
        recorder.own_check = await in_thread(repository.put_record, entry, check)
        if failure:
            raise failure
        self._verified_ms = now_ms
        status.verified(now_ms)
        status.say(f"verified revision {revision}")
