"""Searches a backup for a running cluster's past states and deletions, for `clientctl.undelete`."""

import math
import sqlite3
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from clientctl.client import Client
from clientctl.recipes.comparison import Pairs
from clientctl.tools.backup.catalog import Timeline, is_complete_by
from clientctl.tools.backup.errors import BackupError, Damaged, Diverged, StorageError
from clientctl.tools.backup.lineage import check_history, read_cluster
from clientctl.tools.backup.moments import Moment, find_moment
from clientctl.tools.backup.objects import RecordedEvents, Segment, TimelineId
from clientctl.tools.backup.replay import Replay, replayed
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import is_tombstone
from clientctl.tools.backup.verification import trusted
from clientctl.undelete import DeletionLog
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import WatchResponse

Range = tuple[bytes, bytes]


async def history_of(
    client: Client, repository: Repository, timelines: list[Timeline]
) -> list[tuple[Timeline, float]]:
    """Return the timelines of the cluster's own lineage, newest first, each with the last revision that it
    shares with the cluster. Raises BackupError or `NotDone`."""
    header, lineage = await read_cluster(client)
    if len(timelines) == 1 and not (lineage and timelines[0].origin):
        return [(timelines[0], math.inf)]  # the only one, and its cluster cannot be identified
    with_same_id = (timeline for timeline in timelines if timeline.id.cluster_id == header.cluster_id)
    own_timelines = [timeline for timeline in with_same_id if timeline.snapshots]
    if len(own_timelines) > 1 or not (lineage and all(timeline.origin for timeline in own_timelines)):
        own_timelines = await _matching_timelines(client, repository, own_timelines, header.revision)
    history = [(timeline, math.inf) for timeline in own_timelines]
    if lineage:
        for fork in lineage.ancestors:
            # If several timelines have one cluster id, they may be of different lineages.
            parents = [timeline for timeline in timelines if timeline.id.cluster_id == fork.parent]
            if len(parents) == 1:
                history.append((parents[0], lineage.shared_with(fork.parent)))
    return history


async def _matching_timelines(
    client: Client, repository: Repository, timelines: list[Timeline], revision: int
) -> list[Timeline]:
    """Return the timelines whose HashKV matches the cluster's. If none does, and exactly one cannot be
    compared, return that one."""
    proven, possible = [], []
    for timeline in sorted(timelines, key=lambda timeline: timeline.spans()[-1].last.position, reverse=True):
        if (last_revision := timeline.spans()[-1].last.revision) <= revision:
            try:
                await check_history(client, repository, timeline, last_revision)
                proven.append(timeline)
            except StorageError:
                raise
            except Diverged:
                continue
            except BackupError:
                possible.append(timeline)
    return proven or (possible if len(possible) == 1 else [])


def choose_own(
    history: list[tuple[Timeline, float]], revision: int | None, time_ms: int | None
) -> list[tuple[Timeline, float]]:
    """Return those results of `history_of` that had begun by the revision, or at this time. Raises
    BackupError if there is none."""
    begun = [
        (timeline, shared_revision)
        for timeline, shared_revision in history
        if any(
            snapshot.revision <= (revision or shared_revision) and is_complete_by(snapshot, time_ms)
            for snapshot in timeline.snapshots
        )
    ]
    if begun:
        return begun
    what = "this cluster" if revision is None and time_ms is None else "that point in this cluster's history"
    raise BackupError(
        f"no timeline is known to contain {what}: see backup list, and choose one with --timeline"
    )


def find_shared_moment(
    repository: Repository,
    timeline: Timeline,
    shared_revision: float,
    revision: int | None,
    time_ms: int | None,
) -> Moment:
    """Like `find_moment`, but limited to the revisions up to `shared_revision`, the last one that the
    timeline shares with the cluster."""
    if revision is None and time_ms is None and shared_revision < timeline.reached:
        revision = int(shared_revision)
    moment = find_moment(repository, timeline, revision, time_ms)
    if moment.revision > shared_revision:
        raise BackupError(
            f"this cluster diverged from timeline {timeline.id.number} at revision {shared_revision}: to "
            f"recover the changes that it dropped, give --timeline {timeline.id.number}"
        )
    return moment


class Past:
    """The keys of a range at a revision. They may not fit into memory, so they are kept in a temporary file,
    which `close` deletes. Methods block."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.execute("CREATE TABLE pairs (key BLOB PRIMARY KEY, pair BLOB)")

    def fill(self, replay: Replay, keys: Range) -> None:
        self._file.execute("DELETE FROM pairs")
        for revision_key, row in replay.versions():
            if _contains(keys, key := KeyValue.FromString(row).key):
                if is_tombstone(revision_key):
                    self._file.execute("DELETE FROM pairs WHERE key = ?", (key,))
                else:
                    self._file.execute("REPLACE INTO pairs VALUES (?, ?)", (key, row))

    def keep_only(self, keys: Collection[bytes]) -> None:
        self._file.create_function("is_kept", 1, keys.__contains__)
        self._file.execute("DELETE FROM pairs WHERE NOT is_kept(key)")

    def pairs(self) -> Pairs:
        return _Rows(self._file.execute("SELECT pair FROM pairs ORDER BY key"))

    def close(self) -> None:
        self._file.close()


@dataclass(frozen=True, slots=True)
class _Rows:
    cursor: sqlite3.Cursor

    async def next(self) -> KeyValue | None:
        row = self.cursor.fetchone()
        return None if row is None else KeyValue.FromString(row[0])


def read_past(repository: Repository, timeline: Timeline, keys: Range, moment: Moment) -> Past:
    """Return the keys at this moment. Blocks; raises BackupError."""
    past = Past(moment.revision)
    try:
        timeline = trusted(repository, timeline, moment)
        replayed(repository, timeline, moment, lambda replay: past.fill(replay, keys))
    except BaseException as error:
        past.close()
        if isinstance(error, sqlite3.Error):
            raise BackupError(
                f"cannot write a temporary file: {error}; set TMPDIR to a larger disk"
            ) from None
        raise
    return past


@dataclass(slots=True)
class RecordedDeletions:
    """The deletions in a backup. `times_s` says when the uploader saw each deletion, by revision. `newest`
    has the revision of each timeline's last deletion."""

    log: DeletionLog
    times_s: dict[int, int] = field(default_factory=dict)
    newest: dict[TimelineId, int] = field(default_factory=dict)


def recorded_deletions(
    repository: Repository, history: list[tuple[Timeline, float]], keys: Range, *, with_leased: bool
) -> RecordedDeletions:
    """Return the deletions in the range. `history` is as from `history_of`. A key counts as having had no
    lease if the segments lack its last put. Blocks; raises BackupError."""
    recorded = RecordedDeletions(DeletionLog(with_leased=with_leased))
    leased_keys = set[bytes]()
    for timeline, shared_revision in reversed(history):
        damaged: Damaged | None = None
        for batch in _batches(repository, timeline, shared_revision):
            if isinstance(batch, Damaged):
                damaged = batch
                continue
            seen_ms, events = batch
            for event in events:
                if not _contains(keys, event.kv.key):
                    continue
                key, revision = event.kv.key, event.kv.mod_revision
                if event.type == Event.DELETE:
                    recorded.log.on_delete(revision, key, had_lease=key in leased_keys)
                else:
                    recorded.log.on_put(key)
                if event.kv.lease:
                    leased_keys.add(key)
                else:
                    leased_keys.discard(key)
                if recorded.log.newest == revision:
                    recorded.times_s[revision], recorded.newest[timeline.id] = seen_ms // 1000, revision
                    damaged = None
        if damaged is not None:  # the damaged segment may hold a later deletion
            raise damaged
    return recorded


def _batches(
    repository: Repository, timeline: Timeline, shared_revision: float
) -> Iterator[tuple[int, list[Event]] | Damaged]:
    """Yield each event up to the revision `shared_revision` once, in batches with the time at which they were
    seen, and the error of each damaged segment whose revisions no other object covers."""
    last_revision = 0
    segments = [entry for entry in timeline.segments if entry.after < min(entry.revision, shared_revision)]
    records = repository.get_records(segments, Segment)
    for count, (entry, read_segment) in enumerate(zip(segments, records, strict=True)):
        repository.progress("Searching for deletions", count, len(segments))
        if last_revision >= min(entry.revision, shared_revision):
            continue
        try:
            batches: list[RecordedEvents] = read_segment().batches
        except Damaged as damaged:
            timeline = timeline.without({entry.name})
            if not timeline.covers(entry.after, entry.revision):
                yield damaged
            continue
        for batch in batches:
            events = WatchResponse.FromString(batch.response).events
            yield (
                batch.seen_ms,
                [event for event in events if last_revision < event.kv.mod_revision <= shared_revision],
            )
        last_revision = entry.revision


def find_deleted(
    repository: Repository,
    history: list[tuple[Timeline, float]],
    keys: Range,
    recorded: RecordedDeletions,
    has_missing_keys: Callable[[Past], bool],
) -> Past | None:
    """Return the keys as they were before the last deletion in the range; None if there was none. Blocks;
    raises BackupError."""
    for timeline, shared_revision in history:
        # Try the timeline's newest state first, because the deletion may have happened after the timeline's
        # end.
        newest = find_shared_moment(repository, timeline, shared_revision, revision=None, time_ms=None)
        deleted_at = recorded.newest.get(timeline.id, 0)
        for moment in (newest, *before_deletions(timeline, deleted_at, shared_revision)):
            past = read_past(repository, timeline, keys, moment)
            is_recorded = moment is not newest and timeline.covers(moment.revision, moment.revision + 1)
            if is_recorded or has_missing_keys(past):
                return past
            past.close()
    return None


def before_deletions(timeline: Timeline, deleted_at: int, shared_revision: float) -> list[Moment]:
    """Return the moments that may directly precede the last deletion, newest first. A gap in the timeline may
    hide a deletion, so these are the moments before each gap that follows `deleted_at`, the last recorded
    deletion, and then the moment before `deleted_at`. Revisions after `shared_revision` do not count."""
    ends = [
        span.last.revision for span in reversed(timeline.spans()[:-1]) if span.last.revision >= deleted_at
    ]
    return [Moment(revision) for revision in [*ends, deleted_at - 1] if 0 < revision <= shared_revision]


def _contains(keys: Range, key: bytes) -> bool:
    start, end = keys
    if not end:
        return key == start
    return start <= key and (end == b"\0" or key < end)
