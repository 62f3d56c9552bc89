"""The same operations on a real cluster of ours and on a real etcd, over the wire: every reply, every event
of every watch and every hash must be the same.

    python -m tests.e2e.processes.stock_clients.differential --operations 100000 --seed 1

Reads, watches and hashes go to proxyd and to each node, writes through proxyd, which brings them over a
change of leader. One random sequence of puts, ranges, deletes, nested transactions, leases, compactions,
hashes and watches; some twenty watches are in flight at any time, and what each was shown is compared with
what etcd showed, and with the history. A difference prints the seed, the number of the operation and both
sides.
"""

import argparse
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import trio
from google.protobuf.message import Message

from bench.clusters import process
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftd.shared.transport.client.channel import Channel, connect
from tests.e2e.processes.wire import WatchTalk, call, renew
from tests.support.needs import reason_to_skip
from tests.support.processes.cluster import running_cluster
from tests.support.processes.real_etcd import start_etcd, until_it_serves
from tests.support.temporary_files import memory_directory
from tests.support.waiting import BOUND_S
from tests.unit.kv.model import in_range
from tests.unit.kv.operations import (
    KEYS,
    LEASES,
    puts_after_a_delete_without_end,
    random_compaction,
    random_hash_kv,
    random_request,
    random_watch_of_any_time,
)
from tests.unit.kv.replies import Reply, comparable

WATCHES_PER_STREAM = 6
JOURNAL_ID = 1_000
PROXY = "p1"
PROGRESS_OPERATIONS = 5_000
_WHAT_IS_KNOWN = rpc_pb2.RangeRequest(key=b"\x00", count_only=True)
"""Linearizable: the server that answers knows all that was written."""
READS = (rpc_pb2.LeaseTimeToLiveRequest, rpc_pb2.LeaseLeasesRequest, rpc_pb2.RangeRequest)
"""These change nothing, and so may go to any server and be made again."""


@dataclass
class Watched:
    """A watch that both sides have, and the events that it has still to be shown."""

    create: WatchCreateRequest
    expected: list[Event] = field(default_factory=list)
    asked_for: int = 0
    """The revision that the client wanted to begin with, if any."""

    def expect(self, events: Sequence[Event]) -> None:
        self.expected += [self._as_shown(event) for event in events if self._wants(event)]

    def _wants(self, event: Event) -> bool:
        create = self.create
        filtered = create.NODELETE if event.type == Event.DELETE else create.NOPUT
        return (
            event.kv.mod_revision >= create.start_revision
            and in_range(event.kv.key, create.key or b"\x00", create.range_end)
            and filtered not in create.filters
        )

    def _as_shown(self, event: Event) -> Event:
        return event if self.create.prev_kv else Event(type=event.type, kv=event.kv)


class Pair:
    """A watch stream to a server of ours, and its counterpart to etcd; all that is said goes to both."""

    def __init__(self, server: str, ours: Channel, etcd: Channel) -> None:
        self.server = server
        self.ours, self.etcd = WatchTalk(ours, is_ours=True), WatchTalk(etcd, is_ours=False)
        self.watches: dict[int, Watched] = {}
        self.overtaken: set[int] = set()
        """Ids of watches that a compaction ended. etcd 3.4 lets none of them be used again."""

    async def ask(self, request: WatchRequest) -> None:
        await self.ours.ask(request)
        await self.etcd.ask(request)

    async def answers(self) -> tuple[WatchResponse, WatchResponse]:
        """Without headers: a follower may know a little less than etcd, and then says so."""
        ours, theirs = await self.ours.answer(), await self.etcd.answer()
        ours.ClearField("header")
        theirs.ClearField("header")
        return ours, theirs


class Differential:
    """One run: counts what it saw, and raises AssertionError at the first difference. `ours` is by name."""

    def __init__(self, ours: dict[str, Channel], etcd: Channel, seed: int) -> None:
        self._ours = ours
        self._etcd = etcd
        self._seed = seed
        self._random = Random(seed)
        self._journal_of = Pair(PROXY, ours[PROXY], etcd)
        self._pairs = [Pair(name, channel, etcd) for name, channel in ours.items()]
        self._journal: list[Event] = []
        """The history that is not compacted, with previous values, up to `_journal_revision`."""
        self._journal_revision = 1
        self._avoided: set[int] = set()
        """Revisions at which etcd 3.4 must not be compacted or summed."""
        self.revision = 1
        self.compacted = -1
        self.operations = 0
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.events = 0

    async def run(self, operations: int, progress: Callable[[int], None] = lambda _: None) -> None:
        async with trio.open_nursery() as nursery:
            for pair in (self._journal_of, *self._pairs):
                await nursery.start(pair.ours.run)
                await nursery.start(pair.etcd.run)
            await self._begin_journal()
            while self.operations < operations:
                await self._step()
                progress(self.operations)
            await self._finish()
            nursery.cancel_scope.cancel()

    async def _step(self) -> None:
        random = self._random
        kind = random.random()
        if kind < 0.004:
            await self._compact()
        elif kind < 0.016:
            await self._compare_hashes()
        elif kind < 0.026:
            await self._create_watch()
        elif kind < 0.033:
            await self._cancel_watch()
        elif kind < 0.036:
            await self._ask_progress(random.choice(self._pairs))
        elif kind < 0.0366:
            await self._let_a_lease_end()
        elif kind < 0.044:
            await self._renew_a_lease()
        else:
            request = random_request(random, self.revision)
            await self._compare(request)
            if puts_after_a_delete_without_end(request):
                self._avoided.add(self.revision)

    # Calls.

    async def _compare(self, request: Message) -> Reply:
        server = self._random.choice(list(self._ours)) if isinstance(request, READS) else PROXY
        if isinstance(request, rpc_pb2.RangeRequest) and request.serializable:
            server = PROXY  # another one would show what it happens to know
        ours = await self._reply(self._ours[server], request)
        if isinstance(ours, tuple) and ours[0] == errors.UNAVAILABLE and isinstance(request, READS):
            ours = await self._reply(self._ours[PROXY], request)  # the leader has changed
        theirs = await self._reply(self._etcd, request)
        self._count(type(request).__name__)
        if isinstance(theirs, tuple):
            self.errors[theirs[1]] += 1
        else:
            self.revision = max(self.revision, theirs.header.revision)
        self._check(request, ours, theirs, server)
        return theirs

    @staticmethod
    async def _reply(channel: Channel, request: Message) -> Reply:
        try:
            return comparable(request, await call(channel, request))
        except Status as status:
            return status.code, status.text

    async def _compact(self) -> None:
        """Not before all watches have seen everything: how far etcd's have come is a matter of its timers."""
        request = random_compaction(self._random, self.revision, self.compacted)
        if request.revision in self._avoided:
            return
        await self._compare_events()
        if not isinstance(await self._compare(request), tuple):
            self.compacted = request.revision
            self._journal = [event for event in self._journal if event.kv.mod_revision > self.compacted]

    async def _compare_hashes(self) -> None:
        """At each node, once it knows all that was written."""
        request = random_hash_kv(self._random, self.revision, self.compacted)
        if (request.revision or self.revision) in self._avoided:
            return
        theirs = await self._reply(self._etcd, request)
        for server, channel in self._ours.items():
            await self._reply(channel, _WHAT_IS_KNOWN)
            self._count(type(request).__name__)
            self._check(request, await self._reply(channel, request), theirs, server)

    async def _renew_a_lease(self) -> None:
        lease = self._random.choice(LEASES)
        server = self._random.choice(self._pairs).server
        ours, theirs = await renew(self._ours[server], lease), await renew(self._etcd, lease)
        self._count("LeaseKeepAliveRequest")
        self._check(theirs, (ours.ID, ours.TTL), (theirs.ID, theirs.TTL), server)

    async def _let_a_lease_end(self) -> None:
        """Nothing else is written until its keys are gone on both sides, in one revision on each."""
        lease = 1_000_000 + self.operations
        await self._compare(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=self._random.choice((-1, 0, 1, 2))))
        for key in self._random.sample(KEYS, self._random.randint(1, 4)):
            await self._compare(rpc_pb2.PutRequest(key=key, value=b"leased", lease=lease))
        self.revision += 1
        await self._read_journal()
        await self._compare(rpc_pb2.LeaseTimeToLiveRequest(ID=lease))
        # What nobody on this connection wrote, it has to see before its serializable reads must show it.
        await self._reply(self._ours[PROXY], _WHAT_IS_KNOWN)
        self._count("lease that ended")

    # Watches.

    async def _begin_journal(self) -> None:
        create = WatchCreateRequest(
            key=b"\x00", range_end=b"\x00", start_revision=2, prev_kv=True, watch_id=JOURNAL_ID
        )
        await self._journal_of.ask(WatchRequest(create_request=create))
        self._check(create, *await self._journal_of.answers(), PROXY)

    async def _read_journal(self) -> None:
        """The history up to the present, from one watch of everything on each side."""
        pair = self._journal_of
        if self._journal_revision == self.revision:
            return
        ours = await pair.ours.until_revision(JOURNAL_ID, self.revision)
        theirs = await pair.etcd.until_revision(JOURNAL_ID, self.revision)
        self._check_events(pair.server, Watched(WatchCreateRequest(), theirs), ours, theirs)
        self._journal_revision = self.revision
        self._journal += ours
        for each in self._pairs:
            for watched in each.watches.values():
                watched.expect(ours)

    async def _compare_events(self) -> None:
        """Return the events of every watch since the last call."""
        await self._read_journal()
        for pair in self._pairs:
            for watch_id, watched in pair.watches.items():
                count = len(watched.expected)
                ours = await pair.ours.take_events(watch_id, count)
                theirs = await pair.etcd.take_events(watch_id, count)
                self._check_events(pair.server, watched, ours, theirs)
                self.events += count
                watched.expected.clear()

    async def _create_watch(self) -> None:
        pair = self._random.choice(self._pairs)
        create = random_watch_of_any_time(self._random, self.revision, self.compacted)
        if len(pair.watches) >= WATCHES_PER_STREAM:
            return
        if create.start_revision == 0:
            # From now on begins where the server has come to: a follower is brought to the present first.
            await self._reply(self._ours[pair.server], _WHAT_IS_KNOWN)
        if create.watch_id in pair.overtaken or 0 < create.start_revision < self.compacted:
            create.watch_id = 0
        await self._read_journal()
        await pair.ask(WatchRequest(create_request=create))
        ours, theirs = await pair.answers()
        self._count("WatchCreateRequest")
        self._check(create, ours, theirs, pair.server)
        if theirs.canceled:
            self.errors[theirs.cancel_reason] += 1
        elif 0 < create.start_revision < self.compacted:
            self._check(create, *await pair.answers(), pair.server)
            pair.overtaken.add(theirs.watch_id)
            self.errors["watch below the compacted revision"] += 1
        else:
            watched = pair.watches[theirs.watch_id] = Watched(create, asked_for=create.start_revision)
            if create.start_revision:
                watched.expect(self._journal)
            else:
                create.start_revision = self.revision + 1

    async def _cancel_watch(self) -> None:
        """Now and then one that is not there, which nobody answers."""
        pair = self._random.choice(self._pairs)
        watch_id = self._random.choice([*pair.watches, *pair.watches, 12_345])
        request = WatchRequest()
        request.cancel_request.watch_id = watch_id
        if watch_id in pair.watches:
            await self._compare_events()
        await pair.ask(request)
        self._count("WatchCancelRequest")
        if watch_id in pair.watches:
            self._check(request, *await pair.answers(), pair.server)
            del pair.watches[watch_id]
        await self._ask_progress(pair)

    async def _ask_progress(self, pair: Pair) -> None:
        """Our answer must not come before the events, and names the present. While a watch waits for a later
        revision, versions of etcd differ."""
        if not pair.watches or any(it.asked_for > self.revision for it in pair.watches.values()):
            return
        await self._compare_events()
        request = WatchRequest()
        request.progress_request.SetInParent()
        await pair.ask(request)
        ours, theirs = await pair.ours.answer(), await pair.etcd.answer()
        self._count("WatchProgressRequest")
        self._check(request, _progress(ours), _progress(theirs), pair.server)

    async def _finish(self) -> None:
        """Nothing more than what was expected may have come, and the whole stores are equal."""
        for pair in self._pairs:
            await self._ask_progress(pair)
        for revision in range(max(self.compacted, 2), self.revision + 1, 1 + self.revision // 50):
            await self._compare(rpc_pb2.RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision))
        for lease in LEASES:
            await self._compare(rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True))
        await self._compare_hashes()
        await self._compare_events()
        for pair in (self._journal_of, *self._pairs):
            for watch_id in pair.watches:
                assert not await pair.ours.take_events(watch_id, 0), f"{pair.server}: more than expected"

    # Verdicts.

    def _count(self, what: str) -> None:
        self.operations += 1
        self.counts[what] += 1

    def _check_events(self, server: str, watched: Watched, ours: list[Event], theirs: list[Event]) -> None:
        assert ours == theirs == watched.expected, (
            f"{self._place(server)}: {watched.create}\n--- ours\n{ours}\n--- etcd\n{theirs}\n"
            f"--- expected\n{watched.expected}"
        )

    def _check(self, request: Message, ours: object, theirs: object, server: str) -> None:
        what = f"{self._place(server)}: {type(request).__name__}"
        assert ours == theirs, f"{what}\n{request}\n--- ours\n{ours}\n--- etcd\n{theirs}"

    def _place(self, server: str) -> str:
        return f"seed {self._seed}, operation {self.operations}, compacted {self.compacted}, {server}"


def _progress(answer: WatchResponse) -> tuple[int, int]:
    return answer.watch_id, answer.header.revision


@asynccontextmanager
async def both(directory: Path) -> AsyncIterator[tuple[dict[str, Channel], Channel]]:
    """Channels to each server of a new cluster of ours, and to a new etcd."""
    (directory / "etcd").mkdir()
    etcd, etcd_address = start_etcd(directory / "etcd")
    try:
        async with running_cluster(directory / "cluster") as cluster, AsyncExitStack() as stack:
            await cluster.until_serving()
            await until_it_serves(etcd_address)
            ours = {
                name: await stack.enter_async_context(connect(cluster.address(name)))
                for name in (PROXY, *cluster.names)
            }
            yield ours, await stack.enter_async_context(connect(etcd_address))
    finally:
        await process.stop(etcd, BOUND_S)


async def campaign(seed: int, operations: int) -> int:
    said = 0

    def progress(done: int) -> None:
        nonlocal said
        if done >= said + PROGRESS_OPERATIONS:
            said = done
            print(f"{done} of {operations} operations", file=sys.stderr)

    with memory_directory() as directory:
        async with both(Path(directory)) as (ours, etcd):
            run = Differential(ours, etcd, seed)
            differences: list[BaseException] = []
            try:
                await run.run(operations, progress)
            except* AssertionError as group:
                differences.extend(group.exceptions)
    for difference in differences:
        print(difference, file=sys.stderr)
    if differences:
        return 1
    print(
        f"{run.operations} operations with equal replies, up to revision {run.revision}, "
        f"and {run.events} equal events to watches:"
    )
    for text, count in (*sorted(run.counts.items()), *sorted(run.errors.items())):
        print(f"  {count:6} {text}")
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.e2e.processes.stock_clients.differential",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--operations", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args(arguments)
    if reason := reason_to_skip("etcd"):
        print(reason, file=sys.stderr)
        return 2
    return trio.run(campaign, options.seed, options.operations)


if __name__ == "__main__":
    sys.exit(main())
