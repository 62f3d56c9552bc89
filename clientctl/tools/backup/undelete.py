"""Finds a running cluster's past in a backup, and compares a range of its keys with the present, for
`clientctl.history.take_back`."""

import math
from collections.abc import Callable

from trio.to_thread import run_sync

from clientctl.client import Client
from clientctl.config import REVERT_BYTES_MAX, REVERT_KEYS_MAX
from clientctl.history import Difference, Differences
from clientctl.tools.backup.catalog import Timeline, is_by
from clientctl.tools.backup.errors import BackupError, Damaged, Diverged, StorageError
from clientctl.tools.backup.lineage import check_history, read_cluster
from clientctl.tools.backup.moments import Moment, find_moment
from clientctl.tools.backup.objects import Segment
from clientctl.tools.backup.replay import Replay, replayed
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import is_tombstone
from clientctl.tools.backup.verification import trusted
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import WatchResponse

Range = tuple[bytes, bytes]
_TOO_LARGE = "take a smaller range, or use `clientctl backup restore`"


async def history_of(
    client: Client, repository: Repository, timelines: list[Timeline]
) -> list[tuple[Timeline, float]]:
    """Return the timelines of the cluster's own history, newest first, each with the last revision that it
    shares with the cluster. Raises BackupError or `NotDone`."""
    header, history = await read_cluster(client)
    if len(timelines) == 1 and not (history and timelines[0].origin):
        return [(timelines[0], math.inf)]  # nothing tells whose it is, and there is no other
    own = [it for it in timelines if it.id.cluster_id == header.cluster_id and it.snapshots]
    if len(own) > 1 or not (history and all(it.origin for it in own)):
        own = await _sift(client, repository, own, header.revision)
    found = [(it, math.inf) for it in own]
    if history:
        for fork in history.ancestors:
            # If several timelines have one cluster id, they may be of different histories.
            if len(parents := [it for it in timelines if it.id.cluster_id == fork.parent]) == 1:
                found.append((parents[0], history.shared_with(fork.parent)))
    return found


async def _sift(
    client: Client, repository: Repository, timelines: list[Timeline], revision: int
) -> list[Timeline]:
    """Return those that have the cluster's HashKV, or else the only one for which that cannot be told."""
    proven, possible = [], []
    for timeline in sorted(timelines, key=lambda it: it.spans()[-1].last.position, reverse=True):
        if (last := timeline.spans()[-1].last.revision) <= revision:
            try:
                await check_history(client, repository, timeline, last)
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
    if begun := [
        (timeline, shared)
        for timeline, shared in history
        if any(it.revision <= (revision or shared) and is_by(it, time_ms) for it in timeline.snapshots)
    ]:
        return begun
    what = "this cluster" if revision is None and time_ms is None else "that moment of this cluster"
    raise BackupError(f"no timeline is known to hold {what}: see backup list, and choose one with --timeline")


def find_shared_moment(
    repository: Repository, timeline: Timeline, shared: float, revision: int | None, time_ms: int | None
) -> Moment:
    """Like `find_moment`, but not after the revision `shared`."""
    if revision is None and time_ms is None and shared < timeline.reached:
        revision = int(shared)
    moment = find_moment(repository, timeline, revision, time_ms)
    if moment.revision > shared:
        raise BackupError(
            f"this cluster left timeline {timeline.id.number} at revision {shared}: to take what it has "
            f"dropped, give --timeline {timeline.id.number}"
        )
    return moment


async def differences(
    client: Client, repository: Repository, timeline: Timeline, keys: Range, moment: Moment
) -> Differences:
    """Compare the keys at this moment with their present. Raises BackupError or `NotDone`."""
    timeline = await run_sync(trusted, repository, timeline, moment)
    past, _ = await run_sync(replayed, repository, timeline, moment, lambda replay: _values(replay, keys))
    found, revision = [], 0
    async for page in client.get_pages(*keys):
        revision = revision or page.header.revision
        for pair in page.kvs:
            if (value := past.pop(pair.key, None)) != pair.value:
                found.append(Difference(pair.key, value, pair.value))
        if len(found) > REVERT_KEYS_MAX:
            break
    found += [Difference(key, value, None) for key, value in past.items()]
    if len(found) > REVERT_KEYS_MAX:
        raise BackupError(f"more than {REVERT_KEYS_MAX} keys have changed: {_TOO_LARGE}")
    return Differences(*keys, moment.revision, revision, sorted(found, key=lambda it: it.key))


def find_deleted(
    repository: Repository,
    history: list[tuple[Timeline, float]],
    keys: Range,
    compare: Callable[[Timeline, Moment], Differences],
) -> Differences | None:
    """Return what `compare` makes of the moment before the last deletion in the range; None if there was
    none. `history` is as from `history_of`. Blocks; raises BackupError."""
    for timeline, shared in history:
        # The newest state comes first, because the deletion may not have reached this timeline.
        found = compare(timeline, find_shared_moment(repository, timeline, shared, None, None))
        if found.deleted().keys:
            return found
        for moment in before_deletions(repository, timeline, keys, shared):
            found = compare(timeline, moment)
            precedes_gap = not timeline.covers(moment.revision, moment.revision + 1)
            if found.deleted().keys or not precedes_gap:
                return found
    return None


def before_deletions(
    repository: Repository, timeline: Timeline, keys: Range, shared: float = math.inf
) -> list[Moment]:
    """Return the moments that may precede the last deletion in the range, newest first: the one before the
    last recorded deletion, and those before each later gap. Revisions after `shared` do not count. Blocks."""
    deleted_at = _last_deletion(repository, timeline, keys, shared)
    ends = [it.last.revision for it in reversed(timeline.spans()[:-1]) if it.last.revision >= deleted_at]
    return [Moment(it) for it in [*ends, deleted_at - 1] if 0 < it <= shared]


def _last_deletion(repository: Repository, timeline: Timeline, keys: Range, shared: float) -> int:
    """Return the revision of the newest deletion in the range; 0 if there is none. Blocks."""
    for count, entry in enumerate(reversed(timeline.segments)):
        repository.progress("Searching for the deletion", count, len(timeline.segments))
        if entry.after >= min(entry.revision, shared):
            continue
        try:
            batches = repository.get_record(entry, Segment).batches
        except Damaged:
            timeline = timeline.without({entry.name})
            if timeline.covers(entry.after, entry.revision):
                continue
            raise
        for batch in reversed(batches):
            for event in reversed(WatchResponse.FromString(batch.response).events):
                if (
                    event.type == Event.DELETE
                    and event.kv.mod_revision <= shared
                    and _contains(keys, event.kv.key)
                ):
                    return event.kv.mod_revision
    return 0


def _values(replay: Replay, keys: Range) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    size_bytes = 0
    for revision_key, row in replay.versions():
        pair = KeyValue.FromString(row)
        if _contains(keys, pair.key):
            if (old := values.pop(pair.key, None)) is not None:
                size_bytes -= len(pair.key) + len(old)
            if not is_tombstone(revision_key):
                values[pair.key] = pair.value
                size_bytes += len(pair.key) + len(pair.value)
            if size_bytes > REVERT_BYTES_MAX:
                raise BackupError(f"the range has more than {REVERT_BYTES_MAX >> 20} MiB: {_TOO_LARGE}")
    return values


def _contains(keys: Range, key: bytes) -> bool:
    start, end = keys
    return start <= key and (end == b"\0" or key < end) if end else key == start
