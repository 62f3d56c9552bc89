"""Tells whether a cluster continues a timeline, was restored from one, or is a stranger."""

from functools import partial
from itertools import takewhile
from pathlib import Path

from clientctl.backup.catalog import Timeline
from clientctl.backup.errors import BackupError, Diverged, Overtaken, StorageError
from clientctl.backup.objects import Entry, Row
from clientctl.backup.replay import Moment, Replay, replayed
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import VERSIONS, SnapshotFile, is_tombstone, revision_of
from clientctl.client import Client
from clientctl.errors import InvalidRequest
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import ResponseHeader


async def current_header(client: Client) -> ResponseHeader:
    """Return the cluster's id and revision, from a linearizable read."""
    return (await client.get(b"\0", count_only=True)).header


async def check_continues(client: Client, tip: Entry, last_row: Row | None) -> int:
    """Return the cluster's revision if its history leads through `tip`, whose newest version is `last_row`.

    A restored etcd may have its old cluster id, so the id does not suffice. Raises Diverged, or Overtaken if
    the cluster has compacted the tip's revision.
    """
    header = await current_header(client)
    if header.cluster_id != tip.timeline.cluster_id or header.revision < tip.revision:
        raise Diverged(f"the cluster does not continue timeline {tip.timeline.number}")
    pair = KeyValue.FromString(last_row[1] if last_row else b"")
    try:
        found = list((await client.get(pair.key or b"\0", revision=tip.revision)).kvs)
    except InvalidRequest as refused:
        if (refused.code, refused.text) != errors.COMPACTED:
            raise
        raise Overtaken(f"the cluster has compacted the changes after revision {tip.revision}") from None
    if last_row and pair.key and found != ([] if is_tombstone(last_row[0]) else [pair]):
        raise Diverged(f"the cluster has another revision {tip.revision} than timeline {tip.timeline.number}")
    return header.revision


def descends_from(repository: Repository, timeline: Timeline, snapshot: Path, revision: int) -> bool:
    """True if a cluster, given by its snapshot at `revision`, was restored from the timeline. Blocks.

    Such a cluster has only versions of the timeline, up to the first restorable revision that includes its
    oldest version.
    """
    with SnapshotFile(snapshot) as file:
        oldest = next((revision_of(key) for key, row in file.rows(VERSIONS) if row), None)
        if oldest is None:
            return False
        spans = (span for span in timeline.spans() if span.last.revision >= oldest)
        shared = next((max(span.first.revision, oldest) for span in spans), None)
        if shared is None or shared > revision:
            return False

        def includes_ours(last: int, replay: Replay) -> bool:
            theirs = replay.versions()
            ours = takewhile(lambda row: revision_of(row[0]) <= last, file.rows(VERSIONS))
            return all(row in theirs for row in ours if row[1])  # both are sorted, and `in` consumes

        # If damage hides that revision, a later snapshot stands in.
        for last in [shared, *(it.revision for it in timeline.snapshots if shared < it.revision <= revision)]:
            try:
                return replayed(repository, timeline, Moment(last), partial(includes_ours, last))[0]
            except StorageError:
                raise
            except BackupError:
                continue
        return False
