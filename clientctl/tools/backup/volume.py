"""Keeps a backup in a directory within its volume, by giving up its oldest moments.

The backup's *capacity* is the part of the volume that other programs leave. It must hold the backup, the
temporary files of a verification and of a restore if they share the volume, and a reserve. A smaller capacity
is recorded only while all that still fits, and until the backup first reaches it. So a program that fills the
disk, however slowly, makes the backup delete nothing.
"""

import os
import shutil
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import Damaged
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, Entry
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.retention import needed_until
from clientctl.tools.backup.scratch import shares_volume
from clientctl.tools.backup.storage.directory import Directory, floor_bytes

CAPACITY_FILE: Final = "capacity"
_GZIP_SIZE_BYTES: Final = 4
"""A gzip file ends with the size of its content, modulo 4 GiB."""


class Room(NamedTuple):
    timelines: list[Timeline]
    """What is left."""
    freed_bytes: int
    missing_bytes: int


class _Usage(NamedTuple):
    total_bytes: int
    free_bytes: int
    own_bytes: int

    @property
    def reserve_bytes(self) -> int:
        return min(config.RESERVE_BYTES_MAX, self.total_bytes // config.RESERVE_DIVISOR)


class _Record(NamedTuple):
    capacity: int = 0
    is_reached: bool = False
    """True once the backup has given up moments."""


class Volume:
    """All methods block, may raise StorageError or OSError, and may be called from several threads."""

    def __init__(self, directory: Directory) -> None:
        self.path = directory.path
        self.snapshot_bytes = 0
        """The size of the last snapshot that was fetched, which a compressed file tells only up to 4 GiB."""
        self.is_outgrown = False
        """True if the backup has given up all older moments, and still exceeds its capacity."""
        self._repository = Repository(directory)
        self._lock = threading.Lock()
        self._unpacked_bytes: dict[Entry, int] = {}

    def make_room(self) -> Room:
        """Delete what precedes the last verified snapshots, as far as the capacity requires."""
        with self._lock:
            timelines = self._repository.timelines()
            # Some network file systems report no size.
            if not timelines or not (usage := self._usage(timelines)).total_bytes:
                return Room(timelines, 0, 0)
            work_bytes = self._work_bytes(max(timelines, key=attrgetter("recency")))
            needed_bytes = usage.reserve_bytes + work_bytes
            capacity = self._capacity(usage, needed_bytes)
            excess_bytes = usage.own_bytes + needed_bytes - capacity if capacity else 0
            freed_bytes = self._delete(oldest_moments(timelines), excess_bytes)
            self.is_outgrown = freed_bytes < excess_bytes
            if capacity:
                self._write_record(usage, capacity, has_deleted=freed_bytes > 0)
            left = self._repository.timelines() if freed_bytes else timelines
            missing_bytes = needed_bytes - usage.free_bytes - freed_bytes
            # A verification or a restore may be using its room just now.
            in_use_bytes = 0 if self.is_outgrown else work_bytes - work_bytes // config.REPLAY_COPIES
            return Room(left, freed_bytes, missing_bytes if missing_bytes > in_use_bytes else 0)

    def make_room_for_snapshot(self, size_bytes: int, *, is_stored: bool) -> int:
        """Delete whatever but the last verified snapshot keeps a new one out, provided that this suffices.
        Without a new one, nothing would ever expire again. If it `is_stored`, only its verification needs
        room, and the changes after it stay. Returns the size of what was deleted."""
        with self._lock:
            timelines = self._repository.timelines()
            usage, groups = self._usage(timelines), list(last_resorts(timelines, keeps_newest=is_stored))
            needed_bytes = config.SNAPSHOT_COPIES * size_bytes + floor_bytes(usage.total_bytes)
            capacity = self._capacity(usage, needed_bytes)
            taken_bytes = capacity - usage.own_bytes - usage.free_bytes  # by other programs, since the record
            is_own_fault = 0 < capacity < usage.own_bytes + needed_bytes and taken_bytes < usage.reserve_bytes
            if not is_own_fault or usage.free_bytes + sum(map(size_on_disk, groups)) < needed_bytes:
                return 0
            return self._delete(groups, needed_bytes - usage.free_bytes)

    def _usage(self, timelines: Sequence[Timeline]) -> _Usage:
        own_bytes = sum(size_on_disk(timeline.entries) for timeline in timelines)
        disk = shutil.disk_usage(self.path)
        return _Usage(disk.total, disk.free, own_bytes)

    def _capacity(self, usage: _Usage, needed_bytes: int) -> int:
        """Return 0 if none is recorded, and other programs alone have taken the reserve."""
        present = usage.free_bytes + usage.own_bytes
        record = self._read_record(usage)
        if usage.free_bytes >= needed_bytes and not record.is_reached:
            return present
        if record.capacity:
            return max(record.capacity, present)
        return present if present >= usage.reserve_bytes else 0

    def _read_record(self, usage: _Usage) -> _Record:
        """Return an empty record if there is none, or it was made on a volume of another size."""
        with suppress(FileNotFoundError, ValueError):
            capacity, total_bytes, is_reached = map(int, (self.path / CAPACITY_FILE).read_bytes().split())
            if abs(total_bytes - usage.total_bytes) < usage.reserve_bytes:  # it varies a little on some
                return _Record(capacity, bool(is_reached))
        return _Record()

    def _write_record(self, usage: _Usage, capacity: int, *, has_deleted: bool) -> None:
        old = self._read_record(usage)
        if (new := _Record(capacity, old.is_reached or has_deleted)) != old:
            # In place and of one length, so that a full disk cannot empty it.
            with (
                suppress(OSError),
                open(os.open(self.path / CAPACITY_FILE, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file,
            ):
                file.write(b"%020d %020d %d\n" % (capacity, usage.total_bytes, new.is_reached))
                file.truncate()

    def _work_bytes(self, timeline: Timeline) -> int:
        """Return the space for the next snapshot, for its verification, and for a restore meanwhile."""
        if not timeline.snapshots:
            return 0
        base, known = timeline.snapshots[-1], self._unpacked_bytes
        chain = [base, *(segment for segment in timeline.segments if segment.revision > base.revision)]
        if not shares_volume(self.path):
            return size_on_disk(chain)  # only the next snapshot comes here, compressed
        sizes = self._unpacked_bytes = {
            entry: known.get(entry) or self._unpacked_size(entry) for entry in chain
        }
        replayed_bytes = sum(sizes.values()) + max(0, self.snapshot_bytes - sizes[base])
        return config.REPLAY_COPIES * replayed_bytes + base.size_bytes

    def _unpacked_size(self, entry: Entry) -> int:
        with suppress(Damaged, OSError), (self.path / entry.name).open("rb") as file:
            self._repository.check(entry)  # a damaged file may end with any number
            file.seek(-_GZIP_SIZE_BYTES, os.SEEK_END)
            return max(entry.size_bytes, int.from_bytes(file.read(), "little"))
        return entry.size_bytes

    def _delete(self, groups: Iterable[list[Entry]], wanted_bytes: int) -> int:
        freed_bytes = 0
        for group in groups if wanted_bytes > 0 else ():
            for entry in group:
                self._repository.storage.delete(entry.name)
            if (freed_bytes := freed_bytes + size_on_disk(group)) >= wanted_bytes:
                break
        return freed_bytes


def size_on_disk(entries: Iterable[Entry]) -> int:
    return sum(entry.size_bytes + -entry.size_bytes % config.BLOCK_BYTES for entry in entries)


def oldest_moments(timelines: Sequence[Timeline]) -> Iterator[list[Entry]]:
    """Yield each snapshot with the objects that depend on it, oldest first. Each timeline keeps everything
    from its last verified snapshot on."""
    for timeline in sorted(timelines, key=attrgetter("recency")):
        if kept := _last_verified(timeline):
            yield from (group for group in _by_snapshot(timeline) if needed_until(group[0]) < kept.position)


def last_resorts(timelines: Sequence[Timeline], *, keeps_newest: bool = False) -> Iterator[list[Entry]]:
    """Yield all that may go while the cluster can give a new snapshot: abandoned timelines, then the older
    moments of the newest one, and at last the changes after its newest snapshot, from their end."""
    if not timelines:
        return
    *others, newest = ordered = sorted(timelines, key=attrgetter("recency"))
    kept = next(filter(None, map(_last_verified, reversed(ordered))), None)
    *older, latest = _by_snapshot(newest) or [[]]
    abandoned = [group for timeline in others if not timeline.is_live for group in _by_snapshot(timeline)]
    for group in (*abandoned, *older):
        # A check is what shows that a snapshot is verified.
        yield [entry for entry in group if entry.kind == SEGMENT] if kept in group else group
    if not keeps_newest:
        yield from ([entry] for entry in reversed(latest) if entry.kind == SEGMENT)


def _last_verified(timeline: Timeline) -> Entry | None:
    for snapshot in reversed(timeline.snapshots):
        if timeline.verified_revision(snapshot) and not timeline.failure(snapshot):
            return snapshot
    return None


def _by_snapshot(timeline: Timeline) -> list[list[Entry]]:
    groups: list[list[Entry]] = []
    for entry in sorted(timeline.entries, key=lambda entry: (needed_until(entry), entry.kind != SNAPSHOT)):
        if entry.kind == SNAPSHOT or not groups:
            groups.append([])
        groups[-1].append(entry)
    return groups
