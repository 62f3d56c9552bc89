"""Tells whether a cluster continues a timeline, was restored from one, or is unrelated."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path

from trio.to_thread import run_sync

from clientctl.client import Client
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import HASH_TIMEOUT_S
from clientctl.tools.backup.errors import BackupError, Diverged, Mismatch, Overtaken, StorageError
from clientctl.tools.backup.moments import Moment
from clientctl.tools.backup.objects import Check, Entry, Row
from clientctl.tools.backup.replay import Replay, replayed
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile, is_tombstone, revision_of
from clientctl.tools.backup.verification import compare
from raftd.shared import errors
from raftd.shared.lineage import Lineage
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import HashKVResponse, ResponseHeader


async def current_header(client: Client) -> ResponseHeader:
    """Return the cluster's id and revision, from a linearizable read."""
    return (await client.get(b"\0", count_only=True)).header


async def read_cluster(client: Client) -> tuple[ResponseHeader, Lineage | None]:
    """Return `current_header` and the cluster's lineage. The lineage is None if the servers do not report
    one, like etcd."""
    header = await current_header(client)
    lineage = await client.history()
    if lineage and lineage.id != header.cluster_id:
        raise Diverged("the endpoints belong to different clusters: give the endpoints of only one cluster")
    return header, lineage


def origin_of(lineage: Lineage | None) -> int:
    """Return the value for `Mark.origin`."""
    return _ids_of(lineage)[-1] if lineage else 0


def is_related(lineage: Lineage, timeline: Timeline) -> bool:
    """True if the timeline belongs to this lineage, or to a lineage that shares an ancestor with it."""
    return not {timeline.id.cluster_id, timeline.origin}.isdisjoint(_ids_of(lineage))


def _ids_of(lineage: Lineage) -> list[int]:
    return [lineage.id, *(ancestor.parent for ancestor in lineage.ancestors)]


async def check_last_change(client: Client, revision: int, last_row: Row | None) -> None:
    """Raise Diverged unless the cluster has reached `revision`, and agrees at that revision with `last_row`,
    the last change in the backup. Raises Overtaken if the revision is compacted.

    This check is cheap, but a different history may pass it by chance. `check_history` compares the whole
    history.
    """
    pair = KeyValue.FromString(last_row[1] if last_row else b"")
    with _translated_refusals(revision):
        pairs = list((await client.get(pair.key or b"\0", revision=revision)).kvs)
    if not last_row or not pair.key:
        return
    matches_backup = pairs == [pair]
    if is_tombstone(last_row[0]):
        matches_backup = not pairs
        with suppress(Overtaken), _translated_refusals(revision):
            before = await client.get(pair.key, revision=revision_of(last_row[0]) - 1, count_only=True)
            matches_backup = matches_backup and before.count == 1
    if not matches_backup:
        raise Diverged(f"the cluster's revision {revision} differs from the one in the backup")


async def check_history(client: Client, repository: Repository, timeline: Timeline, revision: int) -> None:
    """Raise Diverged unless a replay to this revision has the cluster's HashKV. Raises Overtaken if the
    revision is compacted, and another BackupError if it cannot be restored."""
    check = check_of(await read_hash(client, revision), timeline.chain(revision)[0])
    try:
        await run_sync(compare, repository, timeline, revision, check)
    except Mismatch:
        raise Diverged(
            f"the cluster's history up to revision {revision} differs from the one in the backup"
        ) from None


def check_of(reply: HashKVResponse, base: Entry) -> Check:
    return Check(format=1, hash=reply.hash, compacted_revision=reply.compact_revision, snapshot=base.name)


async def read_hash(client: Client, revision: int = 0) -> HashKVResponse:
    """Return the HashKV of a revision, by default the current one, from the first healthy endpoint. Raises
    KeyValueError, or Overtaken if the revision is compacted."""

    async def ask(endpoint: str) -> HashKVResponse:
        await client.health(endpoint)  # a linearizable read, after which a node has the revision
        try:
            return await client.hash_kv(endpoint, revision=revision, timeout=HASH_TIMEOUT_S)
        except KeyValueError as refused:
            if not errors.COMPACTED.matches(refused):
                raise
        # etcd does not hash the compacted revision itself, unless it is asked for the current one.
        reply = await client.hash_kv(endpoint, timeout=HASH_TIMEOUT_S)
        if (reply.hash_revision or reply.header.revision) != revision:
            raise Overtaken(f"the cluster has compacted revision {revision}")
        return reply

    *others, last = client.endpoints
    for endpoint in others:
        with suppress(KeyValueError):
            return await ask(endpoint)
    return await ask(last)


@contextmanager
def _translated_refusals(revision: int) -> Iterator[None]:
    try:
        yield
    except InvalidRequest as refused:
        if errors.COMPACTED.matches(refused):
            raise Overtaken(f"the cluster has compacted the changes after revision {revision}") from None
        if errors.FUTURE_REVISION.matches(refused):
            raise Diverged(f"the cluster has gone back to before revision {revision}") from None
        raise


def descends_from(repository: Repository, timeline: Timeline, snapshot: Path, revision: int) -> bool:
    """True if a cluster, given by its snapshot at `revision`, seems to be restored from the timeline. Blocks.

    The comparison is made at the first restorable revision that includes the cluster's oldest key version. Up
    to that revision, every key version of a restored cluster is also in the timeline.
    """
    with SnapshotFile(snapshot) as file:
        oldest = next((revision_of(key) for key, row in file.rows(VERSIONS) if row), None)
        if oldest is None:
            return False
        spans = (span for span in timeline.spans() if span.last.revision >= oldest)
        shared_revision = next((max(span.first.revision, oldest) for span in spans), None)
        if shared_revision is None or shared_revision > revision:
            return False

        def includes_cluster_versions(last_revision: int, replay: Replay) -> bool:
            backup_rows = replay.versions()
            cluster_rows = takewhile(lambda row: revision_of(row[0]) <= last_revision, file.rows(VERSIONS))
            return all(row in backup_rows for row in cluster_rows if row[1])  # `in` advances `backup_rows`

        # If that revision cannot be restored because an object is damaged, compare at a later snapshot.
        later = [
            stored.revision for stored in timeline.snapshots if shared_revision < stored.revision <= revision
        ]
        for last_revision in [shared_revision, *later]:
            try:
                check = partial(includes_cluster_versions, last_revision)
                is_included, _ = replayed(repository, timeline, Moment(last_revision), check)
                return is_included
            except StorageError:
                raise
            except BackupError:
                continue
        return False
