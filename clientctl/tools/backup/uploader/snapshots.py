"""Fetches the cluster's snapshots, and stores them."""

import os
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio
from trio.to_thread import run_sync

from clientctl.errors import NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import Diverged
from clientctl.tools.backup.objects import SNAPSHOT, Entry, Row, TimelineId
from clientctl.tools.backup.scratch import scratch_directory
from clientctl.tools.backup.snapshot_file import SnapshotFile
from clientctl.tools.backup.uploader.context import Context, in_thread
from clientctl.tools.backup.uploader.observer import read_auth
from clientctl.tools.backup.uploader.source import Source
from raftd.shared import errors


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot in a local file."""

    path: Path
    time_ms: int
    auth: int
    """The result of `read_auth`, or 0 if users or roles changed during the download."""
    revision: int
    last_row: Row | None
    leases: dict[int, int]
    """The TTL of each lease, by id."""


@asynccontextmanager
async def fetch_snapshot(context: Context, source: Source) -> AsyncIterator[Snapshot]:
    """Download a snapshot of the cluster into a scratch directory. Raises KeyValueError, Diverged, NotBolt or
    OSError."""
    directory = await run_sync(scratch_directory)
    try:
        path = Path(directory.name) / SNAPSHOT
        auth = await read_auth(source.client)
        with trio.move_on_after(config.SNAPSHOT_TIMEOUT_S) as waiting:
            await source.client.save_snapshot(path)
        if waiting.cancelled_caught:
            raise NotDone(errors.DEADLINE_EXCEEDED, "the snapshot did not arrive in time")
        time_ms = context.clock.now_ms()
        auth = auth if auth == await read_auth(source.client) else 0
        await source.revision()  # raises if another cluster may have sent the snapshot
        # Only the file knows its revision: the cluster has moved on since.
        yield Snapshot(path, time_ms, auth, *await run_sync(describe, path, source.cluster_id))
    finally:
        with trio.CancelScope(shield=True):
            await run_sync(directory.close, sys.exception())


async def store_snapshot(
    context: Context, timeline: TimelineId, snapshot: Snapshot, predecessors: Iterable[Entry]
) -> Entry:
    """Store a snapshot, and delete its local file. It is named so that it sorts after the snapshots
    `predecessors`, which makes a restore prefer it. Raises NotDone, StorageError or OSError."""
    time_ms, revision = snapshot.time_ms, snapshot.revision
    for predecessor in predecessors:
        if predecessor.revision > revision:
            raise NotDone(errors.UNAVAILABLE, "the member that provided the snapshot is behind the backup")
        if predecessor.revision == revision:  # only their times order the objects of one revision
            time_ms = max(time_ms, predecessor.end_ms + 1)
    entry = Entry(timeline, SNAPSHOT, time_ms, time_ms, revision, revision, snapshot.auth)
    if context.volume:
        context.volume.snapshot_bytes = await run_sync(os.path.getsize, snapshot.path)
    entry = await in_thread(partial(context.repository.put_file, deletes=True), entry, snapshot.path)
    context.status.say(f"stored a snapshot of revision {revision}")
    return entry


def describe(path: Path, cluster_id: int) -> tuple[int, Row | None, dict[int, int]]:
    """Return a snapshot's revision, newest key version and leases. Blocks; raises Diverged if the snapshot
    belongs to another lineage than `cluster_id`."""
    with SnapshotFile(path) as file:
        last_row = file.last_row()
        revision = file.revision(last_row)
        if (lineage := file.lineage(revision)) and lineage.id != cluster_id:
            raise Diverged(
                "the endpoints belong to different clusters: give the endpoints of only one cluster"
            )
        return revision, last_row, file.leases()
