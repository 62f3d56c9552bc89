"""Runs the uploader of a continuous backup, and checks that what it has stored restores the history."""

from functools import partial

import trio

from clientctl.backup.config import Policy
from clientctl.backup.errors import BackupError
from clientctl.backup.health import Health
from clientctl.backup.objects import FAILED
from clientctl.backup.replay import Moment, replayed
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import is_tombstone
from clientctl.backup.storage import Directory
from clientctl.backup.uploader import OtherCluster, Uploader
from clientctl.errors import KeyValueError
from raftd.shared.pb.kv_pb2 import KeyValue
from tests.full_stack.accounts import Account
from tests.full_stack.actor import RETRY_S, Actor
from tests.full_stack.addresses import UPLOADER, endpoint_of
from tests.full_stack.connections import Library
from tests.full_stack.vocabulary import means
from tests.histories.access import ROOT

POLICY = Policy(interval_s=0.4, snapshot_interval_s=3.0, verify_interval_s=2.0)
REVISIONS_CHECKED = 5


class BackupService(Actor):
    def __init__(self, cluster):
        servers = [*cluster.proxies, *cluster.first_nodes]
        cluster.world.random(UPLOADER).shuffle(servers)
        super().__init__(
            UPLOADER, cluster, partial(Library, list(map(endpoint_of, servers)), Account(cluster, ROOT))
        )
        self._storage = Directory(cluster.folder / "continuous-backup")
        self._health = Health(lambda line: self.story.tell(f"{UPLOADER}: {line}"))
        self._running = []

    @means("restarts", 2, "continuous backup")
    async def restart(self):
        self._stop()
        await self.start_another()

    @means("starts another process", 1, "continuous backup")
    async def start_another(self):
        self._running.append(trio.CancelScope())
        self.tasks.start_soon(self._run, self._running[-1])

    def _stop(self):
        while self._running:
            self._running.pop().cancel()

    async def _run(self, scope):
        with scope:
            await self._retry()

    async def _retry(self):
        """Run an uploader. If it cannot start, retry, as systemd does."""
        while True:
            try:
                await Uploader(self.connection, self._storage, POLICY, self._health, clock=self._now_ms).run()
            except OtherCluster as error:
                self.story.fail("a backup refuses its own cluster", str(error))
            except (KeyValueError, BackupError) as error:
                self.story.tell(f"{UPLOADER} cannot start: {error}")
            await trio.sleep(RETRY_S)

    def _now_ms(self):
        return round((1e9 + self.story.now) * 1000)

    async def check(self, revisions):
        """Wait until the last revision is stored, stop, and compare some revisions with the history."""
        while self._health.revision < revisions.last:
            await trio.sleep(RETRY_S)
        self._stop()
        repository = Repository(self._storage)
        timeline, *others = repository.timelines()
        if others or timeline.of_kind(FAILED):
            self.story.fail("a backup has a second timeline or a failed verification", str(others))
        stored = [it for it in revisions.keys if timeline.has(it)]
        chosen = self.cluster.world.random(UPLOADER).choices(stored, k=REVISIONS_CHECKED)
        for revision in sorted({*chosen, revisions.last}):
            keys, _ = replayed(repository, timeline, Moment(revision), _keys_of)
            self.story.count("revisions restored")
            if keys != revisions.keys[revision]:
                self.story.fail("a continuous backup has wrong keys", f"revision {revision}: {keys}")


def _keys_of(replay):
    keys = {}
    for revision_key, row in replay.versions():
        pair = KeyValue.FromString(row)
        keys[pair.key] = None if is_tombstone(revision_key) else pair
    return {key: pair for key, pair in keys.items() if pair is not None}
