"""Finds the timeline that a cluster continues, or begins a new one.

A timeline is continued if its replay has the cluster's HashKV. If compaction or damage prevents that proof,
the identity of the cluster's lineage decides, and without one a new timeline begins.
A timeline that is being written for a clone of the cluster is left alone.
"""

from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from trio.to_thread import run_sync

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import (
    BackupError,
    Damaged,
    Diverged,
    OtherCluster,
    StorageError,
    is_lack_of_space,
)
from clientctl.tools.backup.lineage import (
    check_history,
    check_last_change,
    descends_from,
    is_related,
    origin_of,
)
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, Row, Segment, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.scratch import scratch_directory
from clientctl.tools.backup.uploader.chain import Chain
from clientctl.tools.backup.uploader.clones import is_of_clone
from clientctl.tools.backup.uploader.context import Context, in_thread
from clientctl.tools.backup.uploader.observer import read_auth, read_members
from clientctl.tools.backup.uploader.snapshots import Snapshot, describe, fetch_snapshot, store_snapshot
from clientctl.tools.backup.uploader.source import Source


class Tip(NamedTuple):
    """An object to continue from, its newest version, and its leases."""

    entry: Entry
    last_row: Row | None
    leases: dict[int, int]


@dataclass(frozen=True, slots=True)
class Start:
    """Where a recording begins."""

    tip: Tip
    chain: Chain
    reached: int
    """As in `Timeline`."""
    twins: set[TimelineId]
    """The result of `twins_of`. The cluster does not continue these."""
    verified_ms: int
    """When a replay last had the cluster's HashKV."""


class _Found(NamedTuple):
    """What is known of the cluster's timeline. By default, it has none."""

    timeline: Timeline | None = None
    tip: Tip | None = None
    """None if the timeline needs a snapshot to be continued."""
    is_in_doubt: bool = False
    """True if there is no `timeline`, but one may be the cluster's nevertheless."""


class Attachment:
    """With `accepts_stranger`, a cluster that is not known to be related to the backup is accepted, once."""

    def __init__(self, context: Context, accepts_stranger: bool) -> None:
        self.timeline: TimelineId | None = None
        """The timeline that was last found to be the cluster's."""
        self._context = context
        self._accepts_stranger = accepts_stranger
        self._source: Source | None = None
        """The source for which `timeline` was found."""

    async def attach(self, source: Source, *, needs_snapshot: bool = False) -> Start:
        """Return where to continue, after storing a snapshot if one is needed. Raises OtherCluster, or any
        failure of the cluster or the storage."""
        context = self._context
        await read_auth(source.client)  # fails early without an administrator's rights
        context.presence.members = await read_members(source.client)
        timelines = await in_thread(context.repository.timelines)
        context.health.listed(timelines, is_complete=True)
        own, tip, is_in_doubt = await self._find_beside_clones(source, timelines)
        if own:
            self.timeline, self._source = own.id, source
        if own and tip and not needs_snapshot:
            base, segments = own.chain(tip.entry.revision)
            segments += [] if tip.entry in (base, *segments) else [tip.entry]
        else:
            async with fetch_snapshot(context, source) as snapshot:
                own = own or await self._begin(source, timelines, snapshot, is_in_doubt)
                base, segments = await store_snapshot(context, own.id, snapshot, own.snapshots), []
            tip = Tip(base, snapshot.last_row, snapshot.leases)
        self.timeline, self._source, self._accepts_stranger = own.id, source, False
        await in_thread(context.presence.confirm, own.id, origin_of(source.lineage), tip.entry.revision)
        twins = twins_of(own.id, [mark for timeline in timelines for mark in timeline.marks])
        now_ms = context.clock.now_ms()
        verified_ms = max(
            (entry.end_ms for entry in own.of_kind(VERIFIED) if entry.end_ms <= now_ms), default=0
        )
        return Start(tip, Chain(base, segments), own.reached, twins, verified_ms)

    async def _find_beside_clones(self, source: Source, timelines: list[Timeline]) -> _Found:
        """Like `_find`, without the timelines of clones. Raises OtherCluster if the uploader is starting, and
        would have to begin a timeline beside one of these."""
        context, revision = self._context, await source.revision()
        is_starting = self.timeline is None

        def is_ours(mark: Mark) -> bool:
            # The timeline of an idle clone is a prefix of ours, but it never catches up.
            return mark.members in ("", context.presence.members) and (
                is_starting or mark.revision >= revision
            )

        clones: list[Timeline] = []
        while True:
            found = await self._find(source, [timeline for timeline in timelines if timeline not in clones])
            own = found.timeline
            if own is None or own.id == self.timeline or not await is_of_clone(context, own.id, is_ours):
                break
            clones.append(own)
        if own or not is_starting or self._accepts_stranger:
            return found
        # Without a lineage, a cluster that was restored keeps its id too.
        for timeline in timelines if source.lineage and not (found.is_in_doubt or clones) else ():
            is_namesake = timeline.id.cluster_id == source.cluster_id
            if is_namesake and await is_of_clone(context, timeline.id, lambda mark: False):
                clones.append(timeline)
        if clones:
            raise OtherCluster(
                f"timeline {clones[0].id.number} at this URL is being written for another cluster with the "
                f"id {source.cluster_id:x}, so one is a clone: give another URL, or stop that uploader"
            )
        return found

    async def _find(self, source: Source, timelines: list[Timeline]) -> _Found:
        """Return the first of the timelines with the cluster's id that is the cluster's."""
        revision = await source.revision()
        candidates = [timeline for timeline in timelines if timeline.id.cluster_id == source.cluster_id]
        known = self.timeline if source is self._source else None

        def preference(timeline: Timeline) -> tuple[object, ...]:
            # All uploaders of a cluster prefer the same live timeline.
            return timeline.is_live * timeline.id.number, timeline.id == known, timeline.recency

        is_in_doubt = False
        for timeline in sorted(candidates, key=preference, reverse=True):
            if timeline.reached <= revision:
                is_certain = timeline.id == known or bool(source.lineage and timeline.origin)
                found = await self._examine(source, timeline, is_certain)
                if found.timeline:
                    return found
                is_in_doubt |= found.is_in_doubt
        has_vanished = known is not None and all(timeline.id != known for timeline in candidates)
        return _Found(Timeline(known, ()) if known and has_vanished else None, is_in_doubt=is_in_doubt)

    async def _examine(self, source: Source, timeline: Timeline, is_certain: bool) -> _Found:
        """Decide on one timeline. With `is_certain`, it is the cluster's unless it is proven not to be."""
        try:
            return _Found(timeline, await self._prove(source, timeline, is_certain))
        except StorageError:
            raise
        except Diverged:
            return _Found()
        except (BackupError, OSError) as error:
            # A new snapshot may fit although a replay of many changes does not.
            if isinstance(error, OSError) and not is_lack_of_space(error):
                raise
            if is_certain:
                self._context.health.say(f"{error}: taking a new snapshot")
                return _Found(timeline)
            self._context.health.say(f"{error}, so timeline {timeline.id.number} may be another cluster's")
            return _Found(is_in_doubt=True)

    async def _prove(self, source: Source, timeline: Timeline, is_certain: bool) -> Tip:
        """Return the tip, if the cluster's history leads through it. Raises Diverged if it does not, and
        another BackupError if that cannot be told."""
        repository = self._context.repository
        tip = await run_sync(_read_tip, repository, timeline)
        revision = tip.entry.revision
        await check_last_change(source.client, revision, tip.last_row)
        if failed := timeline.failure(timeline.chain(revision)[0]):
            raise BackupError(f"revision {failed.revision} has failed its verification")
        await check_history(source.client, repository, timeline, revision)
        if revision < timeline.reached and not is_certain:
            raise BackupError(f"the backup has lost the changes after revision {revision}")
        return tip

    async def _begin(
        self, source: Source, timelines: list[Timeline], snapshot: Snapshot, is_in_doubt: bool
    ) -> Timeline:
        """Return a new timeline. Raises OtherCluster."""

        def is_kin(timeline: Timeline) -> bool:
            if source.lineage and (is_related(source.lineage, timeline) or timeline.origin):
                return is_related(source.lineage, timeline)
            return descends_from(self._context.repository, timeline, snapshot.path, snapshot.revision)

        restorable = [timeline for timeline in reversed(timelines) if timeline.snapshots]
        needs_kin = restorable and not (self._accepts_stranger or is_in_doubt)
        if needs_kin and not await run_sync(any, map(is_kin, restorable)):
            raise OtherCluster(
                f"this URL has the backup of another cluster ({restorable[0].id.cluster_id:x}): give "
                f"another URL, or --new-timeline if cluster {source.cluster_id:x} is its successor"
            )
        # The mark of a timeline whose folder was removed must not come to describe a new one.
        taken = [
            mark.timeline for mark in await in_thread(self._context.repository.marks) if not mark.is_live
        ]
        taken += [timeline.id for timeline in timelines] + ([self.timeline] if self.timeline else [])
        number = 1 + max(map(attrgetter("number"), taken), default=0)
        return Timeline(TimelineId(number, source.cluster_id), ())


def twins_of(timeline: TimelineId, marks: list[Mark]) -> set[TimelineId]:
    """Return the later live timelines with the same cluster id. Two uploaders may each have begun one."""
    live = {mark.timeline for mark in marks if mark.is_live}
    return {other for other in live if other.cluster_id == timeline.cluster_id and other > timeline}


def _read_tip(repository: Repository, timeline: Timeline) -> Tip:
    """Return the newest restorable object that is intact. Blocks; raises BackupError."""
    while spans := timeline.spans():
        entry = spans[-1].last
        try:
            if entry.kind == SEGMENT:
                segment = repository.get_record(entry, Segment)
                return Tip(entry, segment.last_row, segment.leases)
            with scratch_directory() as directory:
                repository.get_file(entry, Path(directory) / SNAPSHOT)
                return Tip(entry, *describe(Path(directory) / SNAPSHOT, timeline.id.cluster_id)[1:])
        except Damaged:
            timeline = timeline.without({entry.name})
    raise BackupError(f"timeline {timeline.id.number} has no intact snapshot")
