"""Runs uploaders in a test, with a clock that the test moves, and restores what they stored."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path

import trio

from clientctl.client import Client
from clientctl.requests import delete_request, put_request
from clientctl.tools.backup.choice import choose_timeline
from clientctl.tools.backup.config import Policy
from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.lineage import current_header
from clientctl.tools.backup.moments import find_moment
from clientctl.tools.backup.replay import Restored, restore
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile, is_tombstone
from clientctl.tools.backup.storage import Storage
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.backup.uploader import Uploader
from clientctl.tools.backup.uploader.status import Status
from clientctl.tools.backup.verification import trusted, verify
from raftd.backup.__main__ import main as fill_directory
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S

QUICK = Policy(interval_s=0.02)
START_MS = 1_700_000_000_000


class Backup:
    """A backup in `directory`, or in `storage`. Its clock also advances by a millisecond at each reading."""

    def __init__(self, directory: Path, storage: Storage | None = None) -> None:
        self.directory = directory
        self.path = directory / "backup"
        self.storage = storage or Directory(self.path)
        self.repository = Repository(self.storage)
        self.time_ms = START_MS
        self.said: list[str] = []
        self.status = Status(self.said.append)
        self._files = 0
        self._began_s: float | None = None

    def clock(self) -> int:
        # Trio's clock stops while a test waits for a core. If this one ran on, the uploader would take the
        # difference for a step of the time of day, and ignore it.
        now_s = trio.current_time()
        if self._began_s is None:
            self._began_s = now_s
        self.time_ms += 1
        return self.time_ms + int(1000 * (now_s - self._began_s))

    def uploader(self, client: Client, new_timeline: bool = False, **policy) -> Uploader:
        self.status = Status(self.said.append)
        settings = replace(QUICK, **policy)
        return Uploader(
            client, self.storage, settings, self.status, new_timeline=new_timeline, clock=self.clock
        )

    @asynccontextmanager
    async def running(self, client: Client, **options) -> AsyncIterator[Status]:
        """Run an uploader from its first verification until it has stored all writes of the block."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.uploader(client, **options).run)
            status, began_ms = self.status, self.clock()
            await until_reported(status, lambda: status.verified_ms > began_ms and status.revision)
            yield status
            await self.caught_up(status)
            nursery.cancel_scope.cancel()

    async def caught_up(self, status: Status | None = None) -> int:
        """Wait until the present state is stored, with its leases. Return a time at which it held."""
        status = status or self.status
        for _ in range(2):  # the first poll may have been in flight
            asked_ms = self.clock()
            await until_reported(status, lambda asked_ms=asked_ms: status.complete_ms > asked_ms)
        return self.clock()

    async def verified(self) -> None:
        """Let the next verification become due, and wait for it."""
        self.time_ms += round(QUICK.verify_interval_s * 1000)
        due_ms = self.clock()
        await until_reported(self.status, lambda: self.status.verified_ms > due_ms)

    def timeline(self):
        return self.repository.timelines()[-1]

    def restore(self, revision=None, time_ms=None, timeline=None) -> tuple[Path, Restored]:
        self._files += 1
        path = self.directory / f"restored-{self._files}.db"
        chosen = choose_timeline(self.repository.timelines(), timeline, revision, time_ms)
        moment = find_moment(self.repository, chosen, revision, time_ms)
        return path, restore(self.repository, trusted(self.repository, chosen, moment), moment, path)

    async def assert_is_current(self, client: Client) -> None:
        """Assert that a default restore gives exactly the cluster's keys."""
        path, _ = await trio.to_thread.run_sync(self.restore)
        assert keys_in(path) == list((await client.get(b"\0", from_key=True)).kvs)

    async def assert_restores(self, client: Client, revision: int = 0) -> None:
        """Assert that a revision, by default the current one, restores to the cluster's HashKV."""
        revision = revision or (await current_header(client)).revision
        wanted = await client.hash_kv(client.endpoints[0], revision=revision)
        path, _ = await trio.to_thread.run_sync(self.restore, revision)
        with SnapshotFile(path) as file:
            assert file.revision(file.last_row()) == revision
            assert file.hash_kv(wanted.compact_revision) == wanted.hash


def keys_in(path: Path) -> list[KeyValue]:
    keys = {}
    with SnapshotFile(path) as file:
        for revision_key, row in file.rows(VERSIONS):
            pair = KeyValue.FromString(row)
            keys[pair.key] = None if is_tombstone(revision_key) else pair
    return [keys[key] for key in sorted(keys) if keys[key]]


async def until_reported(status: Status, condition: Callable[[], object]) -> None:
    with trio.fail_after(BOUND_S):
        while not condition():
            await status.changed.wait()


@contextmanager
def cluster_from(path, bump_revision=0):
    directory = path.with_suffix(".cluster")
    fill_directory(path, directory / "n1", bump_revision=bump_revision)
    with Cluster(directory=directory) as cluster:
        yield cluster


async def write(client, count=3):
    """Make puts, transactions and deletions of several keys, and return the last revision."""
    for number in range(count):
        await client.put(f"k/{number}", f"{number}")
        await client.txn(
            [], [put_request("t/b", "1"), delete_request(f"k/{number - 1}"), put_request("t/a", "")]
        )
        await client.delete("t/", prefix=True)
    return (await client.put("last", "write")).header.revision


def problems(backup):
    return [str(it) for it in verify(backup.repository, backup.timeline()) if isinstance(it, BackupError)]
