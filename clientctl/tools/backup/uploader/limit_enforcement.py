"""Applies an uploader's size limit, and warns when its volume is short of space."""

import math
from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Never

import trio

from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import StorageError
from clientctl.tools.backup.lineage import is_related
from clientctl.tools.backup.objects import Entry, TimelineId
from clientctl.tools.backup.size_limit import Plan, Record, plan_deletions, size_on_disk
from clientctl.tools.backup.storage.directory import floor_bytes
from clientctl.tools.backup.times import format_time
from clientctl.tools.backup.uploader.attachment import Attachment
from clientctl.tools.backup.uploader.context import Context, in_thread
from clientctl.tools.backup.uploader.observer import read_members
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.volume import Volume
from raftd.shared.settings.units import format_size


class SizeLimit:
    """Deletes a backup's oldest objects to keep it within its size limit. Does nothing for a bucket without a
    limit."""

    def __init__(self, context: Context, attachment: Attachment) -> None:
        self._context = context
        self._attachment = attachment
        self._is_needed = bool(context.volume or context.policy.max_size_bytes)
        self._lock = trio.Lock()
        self._record = Record()
        self._is_outgrown = False
        self._object_count = 0
        self._due_at_bytes = math.inf
        """When `Repository.stored_bytes` reaches this value, the limit is applied without waiting for the
        interval."""

    @property
    def is_outgrown(self) -> bool:
        """True if, when the limit was last applied, the objects that must be kept exceeded it."""
        return self._is_outgrown

    def excess_in(self, entries: Iterable[Entry]) -> int:
        """Return the size that these objects count towards the limit if the backup has outgrown its limit,
        and otherwise 0."""
        return size_on_disk(entries, self._record.file_bytes_min) if self._is_outgrown else 0

    def is_half_taken_by(self, entries: Iterable[Entry]) -> bool:
        limit_bytes = self._context.status.space.limit_bytes
        return 0 < limit_bytes < 2 * size_on_disk(entries, self._record.file_bytes_min)

    async def run(self) -> Never:
        """Apply the limit regularly, less often for a backup that takes long to list, and sooner for one that
        grows fast."""
        context = self._context
        while True:
            intervals = 1 + self._object_count // config.LISTED_PER_AUDIT
            with trio.move_on_after(intervals * context.policy.audit_interval_s):
                await context.status.changed.wait()
                while context.repository.stored_bytes < self._due_at_bytes:
                    await context.status.changed.wait()
            if self._attachment.timeline:  # before attaching, the backup may be another cluster's
                await self.apply(self._attachment.timeline)

    async def apply_before_attaching(self, source: Source) -> None:
        """Apply the limit if the newest timeline is of this cluster or its predecessor. Attaching takes disk
        space, which a lowered limit may have to free first."""
        if not self._is_needed or not (timelines := await in_thread(self._context.repository.timelines)):
            return
        newest = max(timelines, key=attrgetter("recency"))
        if newest.id.cluster_id == source.cluster_id:
            members = await read_members(source.client)  # a clone has other peer URLs
            is_ours = all(mark.members in ("", members) for mark in newest.marks if mark.is_live)
        else:
            is_ours = bool(source.lineage and is_related(source.lineage, newest)) and not newest.is_live
            is_ours &= all(timeline.id.cluster_id != source.cluster_id for timeline in timelines)
        if is_ours:
            await self.apply(newest.id)

    async def apply(self, own: TimelineId) -> None:
        """Delete what exceeds the limit, and report the result."""
        if not self._is_needed:
            return
        context = self._context
        activity = "applying the size limit"
        async with self._lock:
            stored_bytes, self._due_at_bytes = context.repository.stored_bytes, math.inf
            try:
                plan, remaining_timelines = await in_thread(self._delete_excess, own, context.clock.now_ms())
            except (StorageError, OSError) as error:
                context.status.failed(activity, error)
                return
            self._record, self._is_outgrown = plan.record, plan.has_outgrown_limit
            if plan.limit_bytes:
                self._due_at_bytes = stored_bytes + math.ceil(plan.limit_bytes / config.LIMIT_STEP_DIVISOR)
            self._object_count = sum(len(timeline.entries) for timeline in remaining_timelines)
            # An earlier timeline keeps its last objects. If later objects have been deleted, a gap follows,
            # so that timeline is not reported as the oldest restore point.
            restorable = [
                timeline
                for timeline in remaining_timelines
                if timeline.last_ms >= plan.record.deleted_until_ms
            ]
            context.status.listed(restorable, is_complete=True)
            self._report(plan)
            for timeline in remaining_timelines:
                if context.volume and timeline.id == own:
                    with suppress(StorageError, OSError):
                        await self._warn_of_lack_of_space(context.volume, timeline, plan)
            context.status.succeeded(activity)

    def _delete_excess(self, own: TimelineId, now_ms: int) -> tuple[Plan, list[Timeline]]:
        """Return the plan that was carried out, and what is left. Blocks."""
        repository, volume = self._context.repository, self._context.volume
        usage = None
        record = self._record
        if volume:
            # Measure before listing, or an object that is deleted in between counts twice.
            usage = volume.usage()
            # Another uploader may have raised the stored limit, and a full disk may have kept this uploader
            # from storing its own. So take the higher one.
            record = max(
                record, volume.read_record(), key=lambda candidate: candidate.default_limit_bytes or 0
            )
        timelines = repository.timelines()
        plan = plan_deletions(usage, record, timelines, own, self._context.policy, now_ms)
        names = [entry.name for entry in plan.deletions]
        repository.delete(names)
        if volume:
            volume.write_record(plan.record)
        return plan, [timeline.without(set(names)) for timeline in timelines]

    def _report(self, plan: Plan) -> None:
        context, status = self._context, self._context.status
        limit = f"its size limit of {format_size(plan.limit_bytes or 0)}"
        if plan.deletions:
            status.say(f"to stay within {limit}, the backup now begins at {format_time(status.oldest_ms)}")
        elif plan.limit_bytes and not status.space.limit_bytes:
            status.say(f"the backup uses {format_size(plan.size_bytes)} of {limit}")
        if context.repository.storage.keeps_deleted and not status.space.keeps_deleted:
            status.say(
                "the bucket is versioned: deleting frees space only if a lifecycle rule expires old versions"
            )
        status.space.keeps_deleted = context.repository.storage.keeps_deleted
        retained_since_ms = max(0, context.clock.now_ms() - context.policy.retention_s * 1000)
        is_shortened = plan.record.deleted_until_ms > retained_since_ms
        status.measured(plan.size_bytes, plan.limit_bytes or 0, is_shortened=is_shortened)

    async def _warn_of_lack_of_space(self, volume: Volume, timeline: Timeline, plan: Plan) -> None:
        """Report how much space a restore would lack. If the present limit is too high for the volume, also
        suggest one that fits."""
        status = self._context.status
        work_bytes = await in_thread(volume.work_bytes, timeline)
        if not (usage := await in_thread(volume.usage)):
            return
        reserve_bytes = min(config.RESERVE_BYTES_MAX, usage.total_bytes // config.RESERVE_DIVISOR)
        # Require room for only one copy of the database, because a verification or a restore may be using the
        # space of the other copies right now.
        is_short = usage.free_bytes < reserve_bytes + work_bytes // config.REPLAY_COPIES
        missing_bytes = reserve_bytes + work_bytes - usage.free_bytes if is_short else 0
        if missing_bytes and not status.missing_bytes:
            status.say(
                f"{volume.path} needs {format_size(missing_bytes)} more free space to leave room for a "
                "restore: enlarge its volume, or delete other files there"
            )
        limit_bytes = plan.limit_that_frees(missing_bytes)
        if limit_bytes is None and status.space.is_paused:  # resuming needs no reserve
            wanted_bytes = missing_bytes - reserve_bytes + floor_bytes(usage.total_bytes)
            limit_bytes = plan.limit_that_frees(wanted_bytes)
        # The operator has not chosen the default limit, so it is reported only if it exceeds the volume.
        growth_bytes = usage.free_bytes - (reserve_bytes if self._context.policy.max_size_bytes else 0)
        is_too_high = (plan.limit_bytes or 0) > plan.size_bytes + growth_bytes
        if is_too_high and not (missing_bytes or status.space.is_paused):
            limit_bytes = plan.size_bytes + (usage.free_bytes - reserve_bytes) // 2
            if not status.space.fitting_limit_bytes:
                status.say(
                    f"{volume.path} is too small for the backup's size limit: enlarge its volume, or set a "
                    f"lower limit, such as {format_size(limit_bytes)}"
                )
        status.estimated(missing_bytes, limit_bytes or 0)
