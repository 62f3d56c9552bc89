"""Runs uploaders in a test, with a clock that the test moves, and restores what they stored."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from clientctl.backup.catalog import choose_timeline
from clientctl.backup.config import Policy
from clientctl.backup.health import Health
from clientctl.backup.lineage import current_header
from clientctl.backup.replay import Restored, find_moment, restore
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import SnapshotFile
from clientctl.backup.storage import Directory, Storage
from clientctl.backup.uploader import Uploader
from clientctl.client import Client

BOUND_S = 60
QUICK = Policy(interval_s=0.02)
START_MS = 1_700_000_000_000


class Backup:
    """A backup in `directory`, or in `storage`. Its clock advances by a millisecond at each reading."""

    def __init__(self, directory: Path, storage: Storage | None = None) -> None:
        self.directory = directory
        self.path = directory / "backup"
        self.storage = storage or Directory(self.path)
        self.repository = Repository(self.storage)
        self.time_ms = START_MS
        self.said: list[str] = []
        self.health = Health(self.said.append)
        self._files = 0

    def clock(self) -> int:
        self.time_ms += 1
        return self.time_ms

    def uploader(self, client: Client, new_timeline: bool = False, **policy) -> Uploader:
        self.health = Health(self.said.append)
        settings = replace(QUICK, **policy)
        return Uploader(
            client, self.storage, settings, self.health, new_timeline=new_timeline, clock=self.clock
        )

    @asynccontextmanager
    async def running(self, client: Client, **options) -> AsyncIterator[Health]:
        """Run an uploader from its first verification until it has stored all writes of the block."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.uploader(client, **options).run)
            health, began_ms = self.health, self.clock()
            await until(health, lambda: health.verified_ms > began_ms)
            yield health
            await self.caught_up(health)
            nursery.cancel_scope.cancel()

    async def caught_up(self, health: Health | None = None) -> int:
        """Wait until the present state is stored, with its leases. Return a time at which it held."""
        health = health or self.health
        for _ in range(2):  # the first poll may have been in flight
            asked_ms = self.clock()
            await until(health, lambda: health.complete_ms > asked_ms)  # noqa: B023
        return self.clock()

    async def verified(self) -> None:
        """Let the next verification become due, and wait for it."""
        self.time_ms += round(QUICK.verify_interval_s * 1000)
        due_ms = self.time_ms
        await until(self.health, lambda: self.health.verified_ms > due_ms)

    def timeline(self):
        return self.repository.timelines()[-1]

    def restore(self, revision=None, time_ms=None, timeline=None) -> tuple[Path, Restored]:
        self._files += 1
        path = self.directory / f"restored-{self._files}.db"
        chosen = choose_timeline(self.repository.timelines(), timeline, revision, time_ms)
        moment = find_moment(self.repository, chosen, revision, time_ms)
        return path, restore(self.repository, chosen, moment, path)

    async def assert_restores(self, client: Client, revision: int = 0) -> None:
        """Assert that a revision, by default the current one, restores to the cluster's HashKV."""
        revision = revision or (await current_header(client)).revision
        wanted = await client.hash_kv(client.endpoints[0], revision=revision)
        path, _ = await trio.to_thread.run_sync(self.restore, revision)
        with SnapshotFile(path) as file:
            assert file.revision(file.last_row()) == revision
            assert file.hash_kv(wanted.compact_revision) == wanted.hash


async def until(health: Health, condition: Callable[[], object]) -> None:
    with trio.fail_after(BOUND_S):
        while not condition():
            await health.changed.wait()
