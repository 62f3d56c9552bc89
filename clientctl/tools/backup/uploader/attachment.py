"""Finds the timeline that a cluster continues: gathers the evidence, lets `choose` decide, and acts."""

from dataclasses import dataclass
from functools import partial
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
    """The object from which a recording continues, with the newest key version and the leases at its end."""

    entry: Entry
    last_row: Row | None
    leases: dict[int, int]


@dataclass(frozen=True, slots=True)
class Start:
    """Where a recording begins."""

    tip: Tip
    chain: Chain
    reached: int
    """See `Timeline.reached`."""
    duplicates: set[TimelineId]
    """The result of `duplicates_of` at the start. These timelines were not found to be the cluster's, so the
    recording ignores them."""
    verified_ms: int
    """When a replay last matched the cluster's HashKV."""


@dataclass(frozen=True, slots=True)
class Evidence:
    own: Timeline | None = None
    """The cluster's timeline, as shown by their common history, the lineage, or an earlier attachment."""
    tip: Tip | None = None
    """The tip of `own`. It is set only if the cluster's history is proven to include the tip."""
    is_in_doubt: bool = False
    """True if a timeline has the cluster's id, and their histories cannot be compared."""
    clone: Timeline | None = None
    """A timeline that is being written for another cluster with the same id."""


class Continue(NamedTuple):
    timeline: Timeline
    tip: Tip


class Resnapshot(NamedTuple):
    timeline: Timeline


class Begin(NamedTuple):
    must_be_related: bool
    """If this is true and the backup has snapshots, the cluster must be related to one of its timelines."""


class Refuse(NamedTuple):
    clone: Timeline


def choose(
    evidence: Evidence, *, is_starting: bool, accepts_unrelated: bool, needs_snapshot: bool
) -> Continue | Resnapshot | Begin | Refuse:
    """Decide by the table in `clientctl.tools.backup`. Only a starting uploader refuses because of a clone. A
    running one begins a new timeline, because its cluster must stay backed up."""
    if evidence.own and evidence.tip and not needs_snapshot:
        return Continue(evidence.own, evidence.tip)
    if evidence.own:
        return Resnapshot(evidence.own)
    if evidence.clone and is_starting and not accepts_unrelated:
        return Refuse(evidence.clone)
    return Begin(must_be_related=not (accepts_unrelated or evidence.is_in_doubt))


class Attachment:
    """Connects a cluster to its timeline. With `accepts_unrelated`, the first attachment accepts a cluster
    that is not known to be related to the backup."""

    def __init__(self, context: Context, accepts_unrelated: bool) -> None:
        self.timeline: TimelineId | None = None
        """The timeline that was last found to be the cluster's."""
        self._context = context
        self._accepts_unrelated = accepts_unrelated
        self._source: Source | None = None
        """The source for which `timeline` was found."""

    async def attach(self, source: Source, *, needs_snapshot: bool = False) -> Start:
        """Return where to continue, after storing a snapshot if one is needed. Raises OtherCluster, or any
        failure of the cluster or the storage."""
        context = self._context
        await read_auth(source.client)  # fails early without an administrator's rights
        context.mark_writer.members = await read_members(source.client)
        timelines = await in_thread(context.repository.timelines)
        context.status.listed(timelines, is_complete=True)
        choice = choose(
            await self._gather_evidence(source, timelines),
            is_starting=self.timeline is None,
            accepts_unrelated=self._accepts_unrelated,
            needs_snapshot=needs_snapshot,
        )
        match choice:
            case Continue(own, tip):
                base, segments = own.chain(tip.entry.revision)
                chain = Chain(base, segments if tip.entry in (base, *segments) else [*segments, tip.entry])
            case Resnapshot(own):
                self.timeline, self._source = own.id, source  # early, so that expiry can free a full volume
                async with fetch_snapshot(context, source) as snapshot:
                    chain = Chain(await store_snapshot(context, own.id, snapshot, own.snapshots))
                tip = Tip(chain.base, snapshot.last_row, snapshot.leases)
            case Begin(must_be_related):
                async with fetch_snapshot(context, source) as snapshot:
                    own = await self._begin_timeline(source, timelines, snapshot, must_be_related)
                    chain = Chain(await store_snapshot(context, own.id, snapshot, ()))
                tip = Tip(chain.base, snapshot.last_row, snapshot.leases)
            case Refuse(clone):
                raise OtherCluster(
                    f"timeline {clone.id.number} at this URL is being written for another cluster with the "
                    f"id {source.cluster_id:x}, so one of the two is a clone: give another URL, or stop "
                    "that uploader"
                )
        self.timeline, self._source, self._accepts_unrelated = own.id, source, False
        await in_thread(context.mark_writer.confirm, own.id, origin_of(source.lineage), tip.entry.revision)
        duplicates = duplicates_of(own.id, [mark for timeline in timelines for mark in timeline.marks])
        now_ms = context.clock.now_ms()
        checks = own.of_kind(VERIFIED)
        verified_ms = max((check.end_ms for check in checks if check.end_ms <= now_ms), default=0)
        return Start(tip, chain, own.reached, duplicates, verified_ms)

    async def _gather_evidence(self, source: Source, timelines: list[Timeline]) -> Evidence:
        """Examine the timelines that have the cluster's id, until one is the cluster's."""
        context = self._context
        revision = await source.revision()
        with_same_id = [timeline for timeline in timelines if timeline.id.cluster_id == source.cluster_id]
        known_id = self.timeline if source is self._source else None
        is_starting = self.timeline is None
        may_be_own_mark = partial(self._may_be_own, revision)
        is_in_doubt = False
        clone = None
        for timeline in sorted(with_same_id, key=partial(_preference_key, known_id), reverse=True):
            if timeline.reached > revision:
                continue
            is_certain = timeline.id == known_id or bool(source.lineage and timeline.origin)
            evidence = await self._examine(source, timeline, is_certain)
            if not evidence.own:
                is_in_doubt |= evidence.is_in_doubt
            elif timeline.id == self.timeline or not await is_of_clone(context, timeline.id, may_be_own_mark):
                return evidence
            else:
                clone = clone or timeline
        if known_id and all(timeline.id != known_id for timeline in with_same_id):  # its folder has vanished
            return Evidence(Timeline(known_id, ()))
        # A live timeline with the same id but another history belongs to a clone. A restored etcd also keeps
        # its id, so this conclusion holds only for a cluster that reports a lineage.
        if source.lineage and is_starting and not (self._accepts_unrelated or is_in_doubt or clone):
            for timeline in with_same_id:
                if await is_of_clone(context, timeline.id, lambda mark: False):
                    return Evidence(clone=timeline)
        return Evidence(is_in_doubt=is_in_doubt, clone=clone)

    def _may_be_own(self, revision: int, mark: Mark) -> bool:
        """True if this may be the mark of another uploader of our cluster, which is at `revision`."""
        # The history of an idle clone is a prefix of our cluster's, so it passes the comparison. The clone is
        # recognised by its mark, which never reaches our revision.
        is_current = self.timeline is None or mark.revision >= revision
        return is_current and mark.members in ("", self._context.mark_writer.members)

    async def _examine(self, source: Source, timeline: Timeline, is_certain: bool) -> Evidence:
        """Compare a timeline with the cluster. With `is_certain`, the timeline counts as the cluster's unless
        the comparison proves otherwise."""
        try:
            return Evidence(timeline, await self._verified_tip(source, timeline, is_certain))
        except StorageError:
            raise
        except Diverged:
            return Evidence()
        except (BackupError, OSError) as error:
            # Lack of space is not fatal, because a new snapshot may fit although a replay of many changes
            # does not.
            if isinstance(error, OSError) and not is_lack_of_space(error):
                raise
            if is_certain:
                self._context.status.say(f"{error}: taking a new snapshot")
                return Evidence(timeline)
            self._context.status.say(
                f"{error}, so timeline {timeline.id.number} may belong to another cluster"
            )
            return Evidence(is_in_doubt=True)

    async def _verified_tip(self, source: Source, timeline: Timeline, is_certain: bool) -> Tip:
        """Return the timeline's tip, if the cluster's history includes it. Raises Diverged if the histories
        differ, and another BackupError if they cannot be compared."""
        repository = self._context.repository
        tip = await run_sync(_read_tip, repository, timeline)
        revision = tip.entry.revision
        await check_last_change(source.client, revision, tip.last_row)
        if failed := timeline.failure(timeline.chain(revision)[0]):
            raise BackupError(f"revision {failed.revision} failed verification")
        await check_history(source.client, repository, timeline, revision)
        if revision < timeline.reached and not is_certain:
            raise BackupError(f"the backup has lost the changes after revision {revision}")
        return tip

    async def _begin_timeline(
        self, source: Source, timelines: list[Timeline], snapshot: Snapshot, must_be_related: bool
    ) -> Timeline:
        """Return a new timeline. Raises OtherCluster."""

        def shares_ancestor(timeline: Timeline) -> bool:
            if source.lineage and (is_related(source.lineage, timeline) or timeline.origin):
                return is_related(source.lineage, timeline)
            return descends_from(self._context.repository, timeline, snapshot.path, snapshot.revision)

        restorable = [timeline for timeline in reversed(timelines) if timeline.snapshots]
        if must_be_related and restorable and not await run_sync(any, map(shares_ancestor, restorable)):
            raise OtherCluster(
                f"this URL contains the backup of another cluster ({restorable[0].id.cluster_id:x}): give "
                f"another URL, or --new-timeline if cluster {source.cluster_id:x} is its successor"
            )
        # Do not reuse the number of a timeline whose folder was removed, or its old mark would seem to
        # describe the new timeline.
        marks = await in_thread(self._context.repository.marks)
        used_ids = [mark.timeline for mark in marks if not mark.is_live]
        used_ids += [timeline.id for timeline in timelines]
        if self.timeline:
            used_ids.append(self.timeline)
        number = 1 + max(map(attrgetter("number"), used_ids), default=0)
        return Timeline(TimelineId(number, source.cluster_id), ())


def duplicates_of(timeline: TimelineId, marks: list[Mark]) -> set[TimelineId]:
    """Return the later live timelines with the same cluster id. Two uploaders may each have begun one."""
    live = {mark.timeline for mark in marks if mark.is_live}
    return {other for other in live if other.cluster_id == timeline.cluster_id and other > timeline}


def _preference_key(known: TimelineId | None, timeline: Timeline) -> tuple[object, ...]:
    """A sort key. Live timelines rank first, by number, so that all uploaders of a cluster agree. Next comes
    the timeline that this uploader knows, and then the one that was written last."""
    live_number = timeline.id.number if timeline.is_live else 0
    return live_number, timeline.id == known, timeline.recency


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
