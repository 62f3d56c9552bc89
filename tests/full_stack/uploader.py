"""Runs the uploaders of a continuous backup through accidents, and checks the backup's main property:
whenever an uploader reports a revision as stored, a default restore gives the cluster's keys at that revision
or a later one."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial

import trio

from clientctl.errors import KeyValueError
from clientctl.tools.backup import config
from clientctl.tools.backup.choice import Ambiguous, choose_timeline
from clientctl.tools.backup.errors import BackupError, OtherCluster
from clientctl.tools.backup.moments import Moment, find_moment
from clientctl.tools.backup.objects import FAILED
from clientctl.tools.backup.replay import replayed, restore
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import is_tombstone
from clientctl.tools.backup.uploader import Uploader
from clientctl.tools.backup.uploader.status import Status as UploaderStatus
from clientctl.tools.backup.verification import trusted
from raftd.shared.pb.kv_pb2 import KeyValue
from tests.full_stack.accounts import Account
from tests.full_stack.actor import RETRY_S, Actor
from tests.full_stack.addresses import STAGING, UPLOADER, endpoint_of
from tests.full_stack.backup_storage import Mount, Volume
from tests.full_stack.connections import Library
from tests.full_stack.staging import staging_node
from tests.full_stack.vocabulary import means
from tests.harness.histories.access import ROOT
from tests.harness.histories.revisions import Revisions

FEATURE = "continuous backup"
POLICY = config.Policy(interval_s=0.4, snapshot_interval_s=3.0, verify_interval_s=2.0)
SHORT_RETENTION = replace(POLICY, snapshot_interval_s=0.5, keep_s=0.3, keep_daily=0, keep_weekly=0)
SMALL_LIMIT = replace(POLICY, snapshot_interval_s=0.5, max_size_bytes=40_000)
STAGING_POLICY = replace(SHORT_RETENTION, max_size_bytes=1)
BOUNDS = {"CLOCK_SETTLE_S": 0.8, "LIVE_S": 1.5, "AUDIT_S_MAX": 0.5}
REPORT_S = 0.15
"""No more passes between an uploader's last look at the storage and its report."""
FIRST_REPORT_S = 2.0
"""How long an accident waits for there to be a backup."""
REVISIONS_CHECKED = 5


class BackupService(Actor):
    def __init__(self, cluster):
        servers = [*cluster.proxies, *cluster.first_nodes]
        cluster.world.random(UPLOADER).shuffle(servers)
        super().__init__(
            UPLOADER, cluster, partial(Library, list(map(endpoint_of, servers)), Account(cluster, ROOT))
        )
        vars(config).update(BOUNDS)
        self.may_meet_unrelated = False
        """To be set once the cluster is bootstrapped again. The operator then answers with --new-timeline."""
        self._volume = Volume(cluster.folder / "continuous-backup", self.story)
        self._repository = Repository(Mount(self._volume))
        self._running = []
        self._processes = self._copies = self._highest = 0
        self._has_copy = self._expires = False
        self._clock_error_s = 0.0
        self._restored = {}
        """The keys that default restores have given, by cluster id and revision."""
        self._replays = set()
        self._current = None
        """The timeline and revision of the last report, if a default restore was possible."""

    @means("restarts", 2, FEATURE)
    async def restart(self):
        self._stop()
        self._start(POLICY)

    @means("starts another process", 1, FEATURE)
    async def start_another(self):
        self._start(POLICY)

    @means("restarts with a short retention", 0.5, FEATURE)
    async def restart_with_short_retention(self):
        self._stop()
        self._expires = True
        self._start(SHORT_RETENTION if self._processes % 2 else SMALL_LIMIT)

    @means("has its storage emptied", 0.7, FEATURE)
    async def empty(self):
        await self._until_backed_up("storage emptied")
        self._volume.replace({})

    @means("has its storage rolled back by {seconds} s", 0.7, FEATURE)
    async def roll_back(self, seconds):
        await self._until_backed_up("storage rolled back")
        contents = self._volume.contents()
        await trio.sleep(seconds)
        self._volume.replace(contents)

    @means("has a full storage for {seconds} s", 0.5, FEATURE)
    async def fill(self, seconds):
        await self._until_backed_up("storage full")
        self._volume.full_until = self.story.now + seconds

    @means("has its clock {hours} h ahead for {seconds} s", 0.4, FEATURE)
    async def set_clock_ahead(self, hours, seconds):
        self._clock_error_s += hours * 3600
        await self._until_backed_up("clock jumps")
        await trio.sleep(seconds)
        self._clock_error_s -= hours * 3600

    @means("has its clock {hours} h behind for {seconds} s", 0.4, FEATURE)
    async def set_clock_back(self, hours, seconds):
        await self.set_clock_ahead(-hours, seconds)

    @means("shares its URL with a staging cluster for {seconds} s", 0.5, FEATURE)
    async def share(self, seconds):
        """Its uploader has a short retention."""
        await self._until_backed_up("second clusters")
        self._copies += 1
        path = self.cluster.folder / f"{STAGING}-{self._copies}.db"
        if self._has_copy or not self._restore_to(path):
            return
        self._has_copy = True
        with staging_node(self.cluster, path, self._copies) as endpoint:
            async with Library([endpoint], Account(self.cluster, "")) as client:
                own = (await client.put(STAGING, "1")).header.cluster_id
                storage = Mount(self._volume, lambda entry: entry.timeline.cluster_id == own)
                health = UploaderStatus(lambda line: self._hear(f"of {STAGING}: {line}"))
                with trio.move_on_after(seconds), suppress(BackupError):
                    await Uploader(client, storage, STAGING_POLICY, health, clock=self._now_ms).run()
        self._has_copy = False

    async def _until_backed_up(self, accident):
        self.story.count(f"backup: {accident}")
        if not self._running:
            self._start(POLICY)
        with trio.move_on_after(FIRST_REPORT_S):
            while not self._highest:
                await trio.sleep(RETRY_S)

    def _restore_to(self, path):
        with suppress(BackupError):
            return restore(self._repository, *self._default(self._repository.timelines()), path)

    def _start(self, policy):
        self._processes += 1
        self._running.append(trio.CancelScope())
        self.tasks.start_soon(self._run, self._running[-1], policy)

    def _stop(self):
        while self._running:
            self._running.pop().cancel()

    async def _run(self, scope, policy):
        """Run an uploader. If it cannot start, retry, as systemd does."""
        new_timeline = False
        with scope:
            while True:
                try:
                    await self._uploader(policy, new_timeline).run()
                except OtherCluster as error:
                    # Without its marks, a timeline may not show how it is related.
                    is_marked = all(it.marks for it in self._repository.timelines())
                    if is_marked and not self.may_meet_unrelated and self._volume.harmed_at == -math.inf:
                        self.story.fail("a backup refuses its own cluster", str(error))
                    new_timeline = True
                except (KeyValueError, BackupError) as error:
                    self._hear(f"cannot start: {error}")
                await trio.sleep(RETRY_S)

    def _uploader(self, policy, new_timeline):
        def stored(revision, complete_ms):
            UploaderStatus.stored(health, revision, complete_ms)
            self._check_report(uploader._attachment.timeline, revision)

        health = UploaderStatus(self._hear)
        health.stored = stored
        storage = Mount(self._volume, lambda entry: policy is not POLICY)
        uploader = Uploader(
            self.connection, storage, policy, health, new_timeline=new_timeline, clock=self._now_ms
        )
        return uploader

    def _hear(self, line):
        self.story.tell(f"{UPLOADER}: {line.replace(str(self.cluster.folder), '')}")
        if "but the cluster had" in line:
            self.story.fail("a backup fails its verification", line)

    def _now_ms(self):
        return round((1e9 + self.story.now + self._clock_error_s) * 1000)

    def _default(self, timelines):
        """Return what `backup restore` takes without options."""
        timeline = choose_timeline(timelines, None, None, None)
        moment = find_moment(self._repository, timeline, None, None)
        return trusted(self._repository, timeline, moment), moment

    def _check_report(self, reported, revision):
        """Restore now. The keys are compared at the end, when the histories are known."""
        self._highest, self._current = max(self._highest, revision), None
        if self.story.now < self._volume.harmed_at + REPORT_S:
            return None
        self.story.count("backup: reports checked")
        was_harmed, said = self._volume.harmed_at > -math.inf, f"revision {revision} of {reported.folder}"
        try:
            timeline, moment = self._default(self._repository.timelines())
            if timeline.id.cluster_id != reported.cluster_id or moment.revision < revision:
                return self.story.fail(
                    "a default restore gives another state", f"{said}: {timeline.id}, {moment}"
                )
            base, segments = timeline.chain(moment.revision)
            if (base, *segments) not in self._replays:
                self._replay(timeline, moment)
                self._replays.add((base, *segments))
            self._current = reported, revision
        except Ambiguous as error:
            # Another cluster's uploader is running, or has left a mark or a snapshot that says so.
            if not (self._copies or self._processes > 1 or self._volume.had_accident):
                self.story.fail("a default restore asks without a reason", f"{said}: {error}")
            elif all(it.id == reported or not it.marks for it in error.timelines):
                self._current = reported, revision  # only time can settle that
        except BackupError as error:
            # Another uploader may know of later revisions that the storage has lost.
            if not (was_harmed and self._processes > 1 and revision < self._highest):
                self.story.fail("a reported revision cannot be restored", f"{said}: {error}")

    def _replay(self, timeline, moment):
        keys, _ = replayed(self._repository, timeline, moment, _keys_of)
        self.story.count("revisions restored")
        if keys != self._restored.setdefault((timeline.id.cluster_id, moment.revision), keys):
            self.story.fail("a continuous backup has wrong keys", f"two restores of {moment} differ")

    async def check(self, cluster_id: int, revisions_of: Callable[[int], Revisions]):
        """Wait until a default restore gives the last revision of the cluster with this id, and stop. Then
        compare all restores, and some of earlier revisions, with the history of their cluster id."""
        last, self._current = revisions_of(cluster_id).last, None
        while not self._current or self._current[0].cluster_id != cluster_id or self._current[1] < last:
            await trio.sleep(RETRY_S)
        self._stop()
        revisions_of = cache(revisions_of)  # not earlier: a lease may have expired during the wait
        revisions = revisions_of(cluster_id)
        own = [it for it in self._repository.timelines() if it.id.cluster_id == cluster_id]
        (timeline,) = (it for it in own if it.id == self._current[0])
        is_undisturbed = not self._volume.had_accident and not self._expires
        if is_undisturbed and timeline.of_kind(FAILED):
            self.story.fail("a backup fails its verification", timeline.of_kind(FAILED)[0].name)
        if is_undisturbed and self._processes == 1 and len(own) > 1:
            self.story.fail("a history has two timelines", str([it.id for it in own]))
        stored = [it for it in revisions.keys if timeline.has(it)]
        for revision in sorted({*self.cluster.world.random(UPLOADER).choices(stored, k=REVISIONS_CHECKED)}):
            self._replay(timeline, Moment(revision))
        for (its_id, revision), keys in self._restored.items():
            if keys != revisions_of(its_id).keys.get(revision):
                self.story.fail("a continuous backup has wrong keys", f"revision {revision}: {keys}")


def _keys_of(replay):
    keys = {}
    for revision_key, row in replay.versions():
        pair = KeyValue.FromString(row)
        keys[pair.key] = None if is_tombstone(revision_key) else pair
    # The empty key marks a revision bump, as in etcd. No request can read it.
    return {key: pair for key, pair in keys.items() if key and pair is not None}
