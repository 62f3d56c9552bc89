"""Decides which restore points a backup deletes to stay within its size limit. This module does no I/O.

The decision depends only on the backup's objects, the retention and the limit. Free space can raise the
default limit, but never lowers it, so another program that fills the disk causes no deletion.
"""

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.objects import SNAPSHOT, Entry, TimelineId
from clientctl.tools.backup.retention import expired


class Usage(NamedTuple):
    """One measurement of the volume that holds the backup."""

    total_bytes: int
    free_bytes: int
    bytes_per_inode: int


class Record(NamedTuple):
    """The state that `plan_deletions` carries from one call to the next. The defaults apply until a volume
    has been measured."""

    default_limit_bytes: int | None = None
    """The limit that applies without --max-size. It never decreases."""
    file_bytes_min: int = 0
    """Each file counts as at least this size, so that the limit also bounds the number of inodes. Once
    measured, the value never increases, because ZFS and XFS report fewer inodes as they fill up."""
    deleted_until_ms: int = 0
    """The time of the newest object that was deleted early because of the size limit."""


class Plan(NamedTuple):
    deletions: list[Entry]
    record: Record
    limit_bytes: int | None
    size_bytes: int
    """The backup's size after the deletions, as it counts towards the limit."""
    deletable: list[list[Entry]]
    """The groups of objects that a lower limit would delete next, from `oldest_restore_points`."""

    @property
    def has_outgrown_limit(self) -> bool:
        """True if the objects that must be kept exceed the limit on their own."""
        return self.limit_bytes is not None and self.size_bytes > self.limit_bytes

    def limit_that_frees(self, wanted_bytes: int) -> int | None:
        """Return a lower limit that would free `wanted_bytes` of disk space. Return None if no limit would,
        or if `wanted_bytes` is not positive."""
        if wanted_bytes <= 0:
            return None
        limit_bytes = self.size_bytes
        for group in self.deletable:
            limit_bytes -= size_on_disk(group, self.record.file_bytes_min)
            wanted_bytes -= size_on_disk(group)
            if wanted_bytes <= 0:
                return limit_bytes
        return None


def plan_deletions(
    usage: Usage | None,
    record: Record,
    timelines: Sequence[Timeline],
    own: TimelineId,
    policy: config.Policy,
    now_ms: int,
) -> Plan:
    """Plan the deletions for the uploader of the timeline `own`. `usage` is None for a storage without a
    size.

    Above the limit, expired objects go first, and then as few of the oldest restore points as suffice.
    """
    if usage:
        entries = [entry for timeline in timelines for entry in timeline.entries]
        record = _record_after_measurement(record, usage, entries, policy.max_size_bytes)
    limit_bytes = policy.max_size_bytes or record.default_limit_bytes
    current = next((timeline for timeline in timelines if timeline.id == own), Timeline(own, ()))
    earlier = [timeline for timeline in timelines if _is_predecessor(timeline, current)]
    size_bytes = sum(
        size_on_disk(timeline.entries, record.file_bytes_min) for timeline in (*earlier, current)
    )
    deletions: list[Entry] = []
    if limit_bytes is not None and size_bytes > limit_bytes:
        deletions = expired(current, policy, now_ms)
        size_bytes -= size_on_disk(deletions, record.file_bytes_min)
        current = current.without({entry.name for entry in deletions})
    deletable = list(oldest_restore_points([*sorted(earlier, key=attrgetter("recency")), current]))
    while limit_bytes is not None and size_bytes > limit_bytes and deletable:
        group = deletable.pop(0)
        deletions += group
        size_bytes -= size_on_disk(group, record.file_bytes_min)
        record = record._replace(deleted_until_ms=max(entry.end_ms for entry in group))
    return Plan(deletions, record, limit_bytes, size_bytes, deletable)


def size_on_disk(entries: Iterable[Entry], file_bytes_min: int = 0) -> int:
    """Return the total size, with each file rounded up to whole blocks and to at least `file_bytes_min`."""
    sizes = (entry.size_bytes + -entry.size_bytes % config.BLOCK_BYTES for entry in entries)
    return sum(max(size_bytes, file_bytes_min) for size_bytes in sizes)


def oldest_restore_points(timelines: Iterable[Timeline]) -> Iterator[list[Entry]]:
    """Yield the groups of objects that may be deleted, oldest first. A group is a sound snapshot and the
    objects up to the next sound snapshot. A timeline's last verified snapshot and the objects after it are
    never yielded."""
    for timeline in timelines:
        sound = set(timeline.sound_snapshots())
        verified = timeline.last_verified()
        if not verified:
            continue
        group: list[Entry] = []
        for entry in sorted(timeline.entries, key=lambda entry: (entry.anchor, entry.kind != SNAPSHOT)):
            if group and entry in sound:
                yield group
                group = []
            if entry.anchor >= verified.position:
                break
            group.append(entry)


def _record_after_measurement(
    record: Record, usage: Usage, entries: Sequence[Entry], chosen_bytes: int | None
) -> Record:
    """Return the record after a measurement. `chosen_bytes` is the operator's limit."""
    measured_bytes = max(config.BLOCK_BYTES, usage.bytes_per_inode)
    file_bytes_min = min(measured_bytes, record.file_bytes_min or config.BYTES_PER_INODE_MAX)
    size_bytes = size_on_disk(entries, file_bytes_min)
    previous_bytes = record.default_limit_bytes
    if previous_bytes is None:
        previous_bytes = size_bytes + usage.free_bytes // config.FIRST_HEADROOM_DIVISOR
    default_bytes = max(
        previous_bytes,
        (size_on_disk(entries) + usage.free_bytes) // config.DEFAULT_LIMIT_DIVISOR,
        min(size_bytes, chosen_bytes or 0),  # so that a restart without --max-size deletes nothing
    )
    return record._replace(default_limit_bytes=default_bytes, file_bytes_min=file_bytes_min)


def _is_predecessor(timeline: Timeline, current: Timeline) -> bool:
    """True if `timeline` belongs to the same cluster as `current`, before a recovery. A timeline that
    overlaps `current` in time does not count, because it may belong to a copy of the cluster whose uploader
    is just restarting."""
    common_ids = {timeline.id.cluster_id, timeline.origin} & {current.id.cluster_id, current.origin}
    has_ended = not timeline.is_live and timeline.last_ms <= current.first_ms
    return timeline.id != current.id and any(common_ids) and has_ended
