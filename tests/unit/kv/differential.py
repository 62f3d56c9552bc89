"""The same operations on our state machine and on a real etcd: every reply must be the same, field by field.

    python -m tests.unit.kv.differential --operations 100000 --seed 1

A difference prints the seed, the number of the operation, the request and both replies.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Sequence
from random import Random

from google.protobuf.message import Message

from raftd.kv.limits import Limits
from raftd.kv.mvcc.events import Compacted
from raftd.shared.errors import Status
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica, events_from
from tests.support.needs import reason_to_skip
from tests.unit.kv.etcd import RealEtcd
from tests.unit.kv.model import in_range
from tests.unit.kv.operations import (
    LEASES,
    puts_after_a_delete_without_end,
    random_compaction,
    random_hash_kv,
    random_request,
    random_watch,
)
from tests.unit.kv.replies import Reply, comparable

Events = list[kv_pb2.Event] | int
"""The events that a watch received, or the compacted revision."""


def reply_of(server: Replica | RealEtcd, request: Message) -> Reply:
    """The comparable response, or code and text of the error."""
    try:
        return comparable(request, server.call(request))
    except Status as status:
        return status.code, status.text


class Differential:
    """One run: counts what it saw, and raises AssertionError at the first difference."""

    def __init__(self, etcd: RealEtcd, seed: int) -> None:
        self._etcd = etcd
        self._ours = Replica(Limits(compaction_step_rows=7, compaction_step_links=2))
        self._seed = seed
        self._random = Random(seed)
        self._avoided: set[int] = set()
        """Revisions at which etcd 3.4 must not be compacted or summed."""
        self._check_etcd_is_fresh()
        self.operations = 0
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()

    def run(self, operations: int) -> None:
        random = self._random
        for number in range(operations):
            if number == operations // 4:
                self._ours.enable_pruning()
            kind = random.random()
            if kind < 0.004:
                self._compare_unless_avoided(random_compaction(random, self.revision, self.compacted))
            elif kind < 0.02:
                self._compare_unless_avoided(random_hash_kv(random, self.revision, self.compacted))
            elif kind < 0.021:
                self._compare_watch(random_watch(random, self.revision, self.compacted))
            elif kind < 0.0215:
                self._compare_shortest_lease()
            else:
                self._compare(random_request(random, self.revision))
            # In the midst of a compaction of ours nothing may look different either.
            if random.random() < 0.1 and self._ours.compaction_pending():
                self._ours.step_compaction()

    def compare_history(self, step: int) -> None:
        """The whole store as it was at every `step`th revision that is left, watches of it, and the sum."""
        for _ in range(5):
            self._compare_watch(random_watch(self._random, self.revision, self.compacted))
        for revision in range(max(self.compacted, 2), self.revision + 1, step):
            self._compare(rpc_pb2.RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision))
        while self._ours.compaction_pending():
            self._ours.step_compaction()
        self._compare(rpc_pb2.LeaseLeasesRequest())
        for lease in LEASES:
            self._compare(rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True))
        self._compare_unless_avoided(rpc_pb2.HashKVRequest())
        check_tables(self._ours.transaction)

    @property
    def revision(self) -> int:
        return self._ours.machine.current_revision(self._ours.transaction)

    @property
    def compacted(self) -> int:
        return self._ours.machine.compacted_revision(self._ours.transaction)

    def _check_etcd_is_fresh(self) -> None:
        response = self._etcd.call(rpc_pb2.RangeRequest(key=b"\x00", count_only=True))
        assert isinstance(response, rpc_pb2.RangeResponse)
        assert response.header.revision == 1, "a run needs a fresh etcd"

    def _compare(self, request: Message) -> None:
        ours, theirs = reply_of(self._ours, request), reply_of(self._etcd, request)
        if puts_after_a_delete_without_end(request):
            self._avoided.add(self.revision)
        self._count(type(request).__name__)
        if isinstance(theirs, tuple):
            self.errors[theirs[1]] += 1
        self._check(request, ours, theirs)

    def _compare_unless_avoided(self, request: rpc_pb2.CompactionRequest | rpc_pb2.HashKVRequest) -> None:
        if (request.revision or self.revision) not in self._avoided:
            self._compare(request)

    def _compare_watch(self, create: rpc_pb2.WatchCreateRequest) -> None:
        """A last put into the watched range says that nothing is missing and nothing comes twice."""
        self._compare(rpc_pb2.PutRequest(key=create.key, value=b"the last"))
        ours: Events = self._our_events(create)
        try:
            theirs: Events = self._etcd.watch(create, self.revision)
        except Compacted as compacted:
            theirs = compacted.revision
        # A delete at the compacted revision itself is lost in etcd 3.4, and kept here as in later versions.
        if isinstance(theirs, list) and create.start_revision == self.compacted:
            theirs = [event for event in theirs if event.kv.mod_revision > self.compacted]
        self._count("WatchCreateRequest")
        self._check(create, ours, theirs)

    def _our_events(self, create: rpc_pb2.WatchCreateRequest) -> Events:
        try:
            revisions = events_from(self._ours.transaction, create.start_revision, wants_prev=create.prev_kv)
        except Compacted as compacted:
            return compacted.revision
        return [
            event
            for revision, group in revisions
            for event in group
            if revision != self.compacted and in_range(event.kv.key, create.key, create.range_end)
        ]

    def _compare_shortest_lease(self) -> None:
        """A TTL below the minimum; the lease goes before it can run out."""
        lease, ttl_s = 1_000_000 + self.operations, self._random.choice((-(1 << 63), -1, 0, 1, 2, 3))
        self._compare(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s))
        self._compare(rpc_pb2.LeaseRevokeRequest(ID=lease))

    def _count(self, what: str) -> None:
        self.operations += 1
        self.counts[what] += 1

    def _check(self, request: Message, ours: object, theirs: object) -> None:
        assert ours == theirs, (
            f"seed {self._seed}, operation {self.operations}, compacted {self.compacted}: "
            f"{type(request).__name__}\n{request}\n--- ours\n{ours}\n--- etcd\n{theirs}"
        )


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.unit.kv.differential", description=__doc__)
    parser.add_argument("--operations", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args(arguments)
    if reason := reason_to_skip("etcd"):
        print(reason, file=sys.stderr)
        return 2
    with RealEtcd() as etcd:
        run = Differential(etcd, options.seed)
        try:
            run.run(options.operations)
            run.compare_history(max(1, (run.revision - run.compacted) // 100))
        except AssertionError as difference:
            print(difference, file=sys.stderr)
            return 1
    print(f"{run.operations} operations with equal replies, up to revision {run.revision}:")
    for text, count in (*sorted(run.counts.items()), *sorted(run.errors.items())):
        print(f"  {count:6} {text}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
