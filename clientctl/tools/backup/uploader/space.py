"""Applies `clientctl.tools.backup.volume` for an uploader. For a bucket, these functions do nothing."""

from contextlib import suppress
from functools import partial
from operator import attrgetter

from clientctl.errors import KeyValueError
from clientctl.tools.backup.errors import StorageError, VolumeFull
from clientctl.tools.backup.lineage import is_related
from clientctl.tools.backup.scratch import shares_volume
from clientctl.tools.backup.times import format_time
from clientctl.tools.backup.uploader.context import Context, in_thread
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.volume import Volume
from raftd.shared.settings.units import format_size


async def make_room(context: Context) -> int:
    """Give up old moments if necessary, and report the result. Returns the number of objects."""
    volume, health = context.volume, context.health
    if volume is None:
        return 0
    try:
        room = await in_thread(volume.make_room)
    except (StorageError, OSError):
        return 0  # storing meets the same failure, and reports it
    health.listed(room.timelines, is_complete=True)
    if room.freed_bytes:
        health.say(f"to stay within its volume, the backup now begins at {format_time(health.oldest_ms)}")
    if room.missing_bytes and not health.missing_bytes:
        health.say(
            f"{volume.path} needs {format_size(room.missing_bytes)} more of free space to leave room for a "
            "restore: enlarge its volume, or delete other files there"
        )
    health.missing_bytes = room.missing_bytes
    return sum(len(timeline.entries) for timeline in room.timelines)


async def make_room_for_snapshot(
    context: Context, source: Source, failure: Exception, *, is_stored: bool = False
) -> None:
    """Call this when the source has sent a snapshot that there was no space to store, or else to verify."""
    volume = context.volume
    if volume is None or not await is_volume_of(context, source):
        return
    size_bytes = await _snapshot_bytes(volume, source, failure)
    give_up = partial(volume.make_room_for_snapshot, is_stored=is_stored)
    if size_bytes and (freed_bytes := await in_thread(give_up, size_bytes)):
        context.health.say(f"gave up {format_size(freed_bytes)} of the backup for a new snapshot")


async def is_volume_of(context: Context, source: Source) -> bool:
    """True if the backup is in a directory, and its newest timeline is of this cluster or its predecessor."""
    if context.volume is None or not (timelines := await in_thread(context.repository.timelines)):
        return False
    newest = max(timelines, key=attrgetter("recency"))
    is_successor = source.lineage and is_related(source.lineage, newest) and not newest.is_live
    return newest.id.cluster_id == source.cluster_id or bool(is_successor)


async def _snapshot_bytes(volume: Volume, source: Source, failure: Exception) -> int:
    """Return the size of a snapshot's largest file on this volume; 0 if unknown, or if another is full."""
    if not await in_thread(shares_volume, volume.path):
        return failure.size_bytes if isinstance(failure, VolumeFull) else 0
    for endpoint in source.client.endpoints:
        with suppress(KeyValueError):
            return max((await source.client.status(endpoint)).dbSizeInUse, volume.snapshot_bytes)
    return 0
