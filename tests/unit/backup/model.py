"""A cluster and a storage in memory, on which an uploader runs in simulated time, with its default policy.

`test_continuous.py` and `test_accidents.py` run uploaders against real servers.
"""

from contextlib import asynccontextmanager
from copy import deepcopy
from types import SimpleNamespace

import google_crc32c
import trio

from clientctl.connection.subscription import Stage
from clientctl.errors import Compacted, InvalidRequest, NotDone
from clientctl.tools.backup.config import Policy
from clientctl.tools.backup.errors import Damaged
from clientctl.tools.backup.snapshot_file import lease_rows, rows_of, write_snapshot
from clientctl.tools.backup.uploader import Uploader
from clientctl.tools.backup.uploader.context import FAILURES
from clientctl.tools.backup.uploader.status import Status
from raftd.shared import errors
from raftd.shared.lineage import SNAPSHOT_KEY, Lineage
from raftd.shared.pb import auth_pb2, rpc_pb2
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from tests.support.backup.uploading import START_MS, Backup, keys_in

CALL_S = 0.001
SETTLED_S = 5.3
"""A little more than the default interval, and never the instant of a poll."""


class ModelCluster:
    """A cluster with one event in each revision, and its client. Without `has_lineage`, it is like etcd."""

    def __init__(self, cluster_id=1, *, has_lineage=True):
        self.cluster_id, self.term, self.compacted = cluster_id, 1, 0
        self.lineage = Lineage(cluster_id) if has_lineage else None
        self.events, self.ttls, self.users = [], {}, []
        self.endpoints, self.peer_url = ["n1"], "n1"
        self.sentinel = SimpleNamespace(stage=Stage.LIVE, creations=1)
        self.faults = {}
        """By method: an error, or the seconds that a call takes."""
        self.calls, self.ages = [], []

    @property
    def revision(self):
        return 1 + len(self.events)

    def put(self, *keys, value=b"value", lease=0):
        for key in keys:
            pair = KeyValue(key=key.encode(), value=value, mod_revision=self.revision + 1, lease=lease)
            self.events.append(Event(kv=pair))
        return self.revision

    def delete(self, key):
        pair = KeyValue(key=key.encode(), mod_revision=self.revision + 1)
        self.events.append(Event(type=Event.DELETE, kv=pair))
        return self.revision

    def pairs(self, revision=0):
        last = {event.kv.key: event for event in self.events[: (revision or self.revision) - 1]}
        return [last[key].kv for key in sorted(last) if last[key].type == Event.PUT]

    def clone(self, revision=0):
        """Return a cluster that runs elsewhere, from a copy of the data at this revision."""
        clone = deepcopy(self)
        clone.events, clone.peer_url = clone.events[: (revision or self.revision) - 1], "elsewhere"
        return clone

    def restored(self, cluster_id, revision=0):
        restored = self.clone(revision)
        restored.cluster_id = cluster_id
        restored.lineage = self.lineage and self.lineage.forked(cluster_id, restored.revision)
        return restored

    def become(self, other):
        """Let the same endpoints serve another cluster."""
        for name in ("cluster_id", "lineage", "term", "compacted", "events"):
            setattr(self, name, getattr(other, name))

    def go_down(self):
        self.faults["any"] = NotDone(errors.UNAVAILABLE, "down")

    async def _called(self, method, revision=0):
        self.calls.append((method, trio.current_time()))
        fault = self.faults.get(method, self.faults.get("any", CALL_S))
        await trio.sleep(CALL_S if isinstance(fault, Exception) else fault)
        if isinstance(fault, Exception):
            raise fault
        if revision > self.revision:
            raise InvalidRequest(*errors.FUTURE_REVISION)
        if 0 < revision < self.compacted:
            raise InvalidRequest(*errors.COMPACTED)
        return self._header()

    def _header(self):
        return rpc_pb2.ResponseHeader(cluster_id=self.cluster_id, revision=self.revision, raft_term=self.term)

    def _rows(self, revision, live_at):
        live = self.pairs(live_at)
        events = self.events[: revision - 1]
        return list(rows_of(it for it in events if it.kv.mod_revision > self.compacted or it.kv in live))

    async def get(self, key, revision=0, count_only=False):
        header = await self._called("get", revision)
        found = [pair for pair in self.pairs(revision) if pair.key == key]
        return rpc_pb2.RangeResponse(header=header, count=len(found), kvs=[] if count_only else found)

    async def history(self):
        await self._called("history")
        return self.lineage

    async def health(self, endpoint):
        await self._called(f"health of {endpoint}")

    async def hash_kv(self, endpoint, timeout, revision=0):
        header, revision = await self._called("hash_kv", revision), revision or self.revision
        content = b"".join(key + row for key, row in self._rows(revision, revision))
        return rpc_pb2.HashKVResponse(
            header=header,
            hash=google_crc32c.value(b"key" + content),
            compact_revision=self.compacted,
            hash_revision=revision,
        )

    async def leases(self):
        await self._called("leases")
        return rpc_pb2.LeaseLeasesResponse(leases=[{"ID": lease} for lease in self.ttls])

    async def lease_time_to_live(self, lease):
        await self._called("lease_time_to_live")
        return rpc_pb2.LeaseTimeToLiveResponse(grantedTTL=self.ttls.get(lease, 0))

    async def member_list(self):
        await self._called("member_list")
        return rpc_pb2.MemberListResponse(members=[{"ID": 1, "peerURLs": [self.peer_url]}])

    async def call_auth(self, method, **_fields):
        header = await self._called(method)
        match method:
            case "AuthStatus":
                return auth_pb2.AuthStatusResponse(header=header, authRevision=len(self.users))
            case "UserList":
                return auth_pb2.AuthUserListResponse(header=header, users=self.users)
            case "RoleList":
                return auth_pb2.AuthRoleListResponse(header=header)
        return auth_pb2.AuthUserGetResponse(header=header)

    async def save_snapshot(self, path):
        meta = {b"finishedCompactRev": self.compacted.to_bytes(8, "big")}
        meta |= {SNAPSHOT_KEY: self.lineage.encode(self.revision)} if self.lineage else {}
        buckets = {
            b"key": self._rows(self.revision, self.compacted),
            b"lease": lease_rows(self.ttls),
            b"meta": sorted(meta.items()),
            b"authUsers": [(name.encode(), b"") for name in sorted(self.users)],
        }
        await self._called("save_snapshot")
        write_snapshot(path, buckets)

    async def report_backup_age(self, endpoint, age_ms, **others):
        await self._called("report_backup_age")
        self.ages.append(age_ms)

    @asynccontextmanager
    async def watch(self, key, start_revision=0, **options):
        next_revision = start_revision

        async def receive():
            nonlocal next_revision
            while next_revision > self.revision or "any" in self.faults:  # noqa: ASYNC110
                await trio.sleep(0.25)
            if next_revision < self.compacted:
                raise Compacted(self.compacted)
            await self._called("receive")
            event = self.events[next_revision - 2]
            next_revision += 1
            # Like etcd, it omits a deletion at the compacted revision.
            is_omitted = event.type == Event.DELETE and event.kv.mod_revision == self.compacted
            return rpc_pb2.WatchResponse(header=self._header(), events=[] if is_omitted else [event])

        yield SimpleNamespace(receive=receive) if start_revision else self.sentinel

    def times_of(self, method):
        return [at for called, at in self.calls if called == method]


class Memory:
    """A storage. `faults` has the error that a method raises, and `unreadable` the one for an object."""

    parallel_reads = 1
    keeps_deleted = False

    def __init__(self):
        self.objects, self.faults, self.unreadable = {}, {}, {}

    def _called(self, method):
        if method in self.faults:
            raise self.faults[method]

    def list(self, folder="", start=""):
        self._called("list")
        names = sorted(name for name in self.objects if name.startswith(folder) and name >= start)
        return [(name, len(self.objects[name])) for name in names]

    def exists(self, name):
        return name in self.objects

    def read(self, name):
        self._called("read")
        if name in self.unreadable or name not in self.objects:
            raise self.unreadable.get(name, Damaged(name, "is missing"))
        yield self.objects[name]

    def write(self, name, content):
        self._called("write")
        self.objects[name] = content.read()

    def delete(self, name):
        self._called("delete")
        self.objects.pop(name, None)


class Run:
    """One uploader. `error` is what has ended it."""

    def __init__(self, backup, cluster, new_timeline, policy):
        self.said, self.error = [], None
        self.status = Status(self.said.append)
        self._uploader = Uploader(
            cluster, backup.storage, policy, self.status, new_timeline=new_timeline, clock=backup.clock
        )
        self._scope, self._ended = trio.CancelScope(), trio.Event()

    async def run(self):
        with self._scope:
            try:
                await self._uploader.run()
            except FAILURES as error:
                self.error = error
        self._ended.set()

    async def stop(self):
        self._scope.cancel()
        await self._ended.wait()

    def has_said(self, words):
        return sum(words in line for line in self.said)


class ModelBackup(Backup):
    def __init__(self, directory, nursery):
        super().__init__(directory, Memory())
        self._nursery = nursery

    def clock(self):
        return START_MS + round(1000 * trio.current_time())

    async def start(self, cluster, *, new_timeline=False, for_s=SETTLED_S, **policy):
        """Start an uploader, and return it after `for_s`."""
        run = Run(self, cluster, new_timeline, Policy(**policy))
        self._nursery.start_soon(run.run)
        await trio.sleep(for_s)
        return run

    async def record(self, cluster, *steps, **options):
        """Run an uploader for some steps, each in its own segment. A step is a function, or a key to put.
        Return a time after each."""
        run, times_ms = await self.start(cluster, **options), []
        for step in steps:
            step() if callable(step) else cluster.put(step)
            await trio.sleep(SETTLED_S)
            times_ms.append(self.clock())
        await run.stop()
        assert run.error is None
        return times_ms

    def pairs(self, *moment, **options):
        return keys_in(self.restore(*moment, **options)[0])

    def segment_of(self, revision):
        return next(it for it in self.timeline().segments if it.after < revision <= it.revision)

    def damage(self, entry):
        self.storage.objects[entry.name] = bytes(entry.size_bytes)

    def remove(self, *entries):
        for entry in entries:
            del self.storage.objects[entry.name]

    def shape(self):
        """Return the first and the last revision of each span, by timeline."""
        timelines = self.repository.timelines()
        return {
            it.id.number: [(of.first.revision, of.last.revision) for of in it.spans()] for it in timelines
        }

    def snapshots(self):
        return [it.revision for it in self.timeline().snapshots]
