"""Simulates the load that a large Kubernetes cluster's API servers put on etcd.

Nodes renew their leases and pods change, each through a compare-and-swap transaction. Every API server
watches all keys, and one lists all pods in pages at a single revision.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass

import trio

from bench.config import (
    HEAD_START_S,
    KUBERNETES_CONNECTIONS,
    KUBERNETES_LAST_EVENTS_S,
    KUBERNETES_LEASE_BYTES,
    KUBERNETES_PAGE_PAUSE_S,
    KUBERNETES_POD_BYTES,
    KUBERNETES_RENEWAL_S,
    KUBERNETES_WRITERS,
)
from bench.generator.credentials import Credentials
from bench.generator.recorder import EVENT, READ, WRITE, Recorder, Recording
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.endpoint_race import EndpointRace
from clientctl.connection.link import KV, Link
from clientctl.requests import compare, put_request, range_request, txn_request
from raftd.shared.errors import CODE_NAMES, FAILED_PRECONDITION, Status
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import RangeResponse, TxnResponse

EVERYTHING = "/registry/"
LEASES, PODS = f"{EVERYTHING}leases/kube-node-lease/", f"{EVERYTHING}pods/default/"
UNDELIVERED = "an event had not been delivered when the run ended"
_TIME_DIGITS = 20


@dataclass(frozen=True, slots=True)
class Size:
    """The size of the simulated cluster. `changes` is the number of pod changes per second."""

    nodes: int
    pods: int
    changes: float
    watchers: int
    page: int
    seconds: float


class Objects:
    """The objects of one kind, with the last known revision of each."""

    def __init__(self, prefix: str, count: int, size_bytes: int) -> None:
        self._prefix = prefix
        self._revisions = [0] * count
        self._filler = b"x" * (size_bytes - _TIME_DIGITS)
        self._locks: dict[int, trio.Lock] = {}
        self.changes: list[tuple[int, float]] = []
        """The revision and the send time of each acknowledged change."""

    def __len__(self) -> int:
        return len(self._revisions)

    def key(self, number: int) -> bytes:
        return f"{self._prefix}{number:07}".encode()

    async def update(self, link: Link, number: int, sent: float, timeout_s: float) -> None:
        """Replace an object with a value that starts with the update's send time. Raises Status."""
        lock = self._locks.setdefault(number, trio.Lock())
        try:
            async with lock:
                await self._replace(link, number, sent, timeout_s)
        finally:
            if not lock.locked():
                self._locks.pop(number, None)

    async def _replace(self, link: Link, number: int, sent: float, timeout_s: float) -> None:
        key = self.key(number)
        timestamp = b"%020d" % int(sent * 1e9)
        condition = compare(key, "mod", "=", self._revisions[number])
        request = txn_request([condition], [put_request(key, timestamp + self._filler)], [range_request(key)])
        reply: TxnResponse = await link.unary(KV["Txn"], request, timeout=timeout_s)
        if reply.succeeded:
            self._revisions[number] = reply.header.revision
            self.changes.append((reply.header.revision, sent))
            return
        pairs = reply.responses[0].response_range.kvs
        self._revisions[number] = pairs[0].mod_revision if pairs else 0
        if sent:  # `fill` only needs the object to exist
            raise Status(FAILED_PRECONDITION, "the object had changed, as after an update that timed out")


class Simulation:
    """One run, with all keys below `root`. Updates are sent on schedule, however many are in flight."""

    def __init__(
        self, endpoints: Sequence[str], credentials: Credentials, size: Size, timeout_s: float, root: str = ""
    ) -> None:
        self.stop = trio.Event()
        """Set it to end `fill` and `run` after the operations in flight."""
        self._root = root
        self._endpoints = endpoints
        self._credentials = credentials
        self._size = size
        self._timeout_s = timeout_s
        self._links: list[Link] = []
        self._leases = Objects(root + LEASES, size.nodes, KUBERNETES_LEASE_BYTES)
        self._pods = Objects(root + PODS, size.pods, KUBERNETES_POD_BYTES)
        self._recorders: dict[str, Recorder] = {}

    @property
    def recordings(self) -> dict[str, Recording]:
        """The samples of each kind of operation."""
        return {name: recorder.recording for name, recorder in self._recorders.items()}

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Keep the simulation's connections open for the block."""
        dial = self._credentials.dialling()
        race = EndpointRace(self._endpoints, dial, head_start_s=HEAD_START_S)
        live = [endpoint for endpoint in self._endpoints if not await race.is_down(endpoint)]
        endpoints = live or self._endpoints
        async with AsyncExitStack() as stack:
            for number in range(KUBERNETES_CONNECTIONS):
                address = parse_endpoint(endpoints[number % len(endpoints)])
                self._links.append(await stack.enter_async_context(dial(address)))
            yield

    async def fill(self) -> None:
        """Write all objects. Raises Status."""
        numbers: Iterator[tuple[Objects, int]] = (
            (objects, number) for objects in (self._leases, self._pods) for number in range(len(objects))
        )

        async def write(link: Link) -> None:
            for objects, number in numbers:
                if self.stop.is_set():
                    return
                await objects.update(link, number, sent=0.0, timeout_s=self._timeout_s)

        async with trio.open_nursery() as nursery:
            for writer in range(KUBERNETES_WRITERS):
                nursery.start_soon(write, self._links[writer % len(self._links)])

    async def run(self) -> None:
        """Run all activities concurrently, for the configured duration."""
        begin = trio.current_time()
        size = self._size
        self._recorders = {
            name: Recorder(begin, open_loop=False) for name in ("renewals", "changes", "events", "pages")
        }
        for objects in (self._leases, self._pods):
            objects.changes.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(size.watchers):
                await nursery.start(self._watch)
            async with trio.open_nursery() as load:
                renewals_per_s = size.nodes / KUBERNETES_RENEWAL_S
                load.start_soon(self._update_at_rate, "renewals", self._leases, renewals_per_s)
                load.start_soon(self._update_at_rate, "changes", self._pods, size.changes)
                load.start_soon(self._list_pods, begin + size.seconds)
            for name in ("renewals", "changes", "pages"):
                self._recorders[name].close(trio.current_time(), begin + size.seconds)
            await trio.sleep(KUBERNETES_LAST_EVENTS_S)
            nursery.cancel_scope.cancel()
        self._recorders["events"].close(trio.current_time(), begin + size.seconds)

    async def _update_at_rate(self, name: str, objects: Objects, per_s: float) -> None:
        """Start `per_s` updates per second in an open loop, however long they take."""
        if not per_s or not len(objects):
            return
        begin = trio.current_time()
        async with trio.open_nursery() as nursery:
            for turn in range(int(per_s * self._size.seconds)):
                due = begin + turn / per_s
                if due > trio.current_time():
                    with trio.move_on_at(due):
                        await self.stop.wait()
                if self.stop.is_set():
                    return
                nursery.start_soon(self._update_one, name, objects, turn)

    async def _update_one(self, name: str, objects: Objects, turn: int) -> None:
        link = self._links[turn % len(self._links)]
        with self._recording(name, WRITE) as sent:
            await objects.update(link, turn % len(objects), sent, self._timeout_s)

    async def _watch(self, *, task_status: trio.TaskStatus[None]) -> None:
        events = self._recorders["events"]
        revision = 0
        async with self._credentials.client(self._endpoints, self._timeout_s) as client:
            async with client.watch(self._root + EVERYTHING, prefix=True) as watch:
                task_status.started()
                try:
                    async for event in watch:
                        revision = event.kv.mod_revision
                        if event.type == Event.PUT:
                            sent = int(event.kv.value[:_TIME_DIGITS]) / 1e9
                            events.done(EVENT, sent, sent, trio.current_time())
                finally:
                    self._record_undelivered(revision)

    def _record_undelivered(self, last_revision: int) -> None:
        for revision, sent in (*self._leases.changes, *self._pods.changes):
            if revision > last_revision:
                self._recorders["events"].failed(EVENT, sent, sent, trio.current_time(), UNDELIVERED)

    @contextmanager
    def _recording(self, name: str, kind: int) -> Iterator[float]:
        """Record the block as an operation, which fails if it raises Status. Yields the time of its start."""
        recorder = self._recorders[name]
        sent = trio.current_time()
        try:
            yield sent
        except Status as status:
            recorder.failed(
                kind, sent, sent, trio.current_time(), f"{CODE_NAMES[status.code]}: {status.text}"
            )
        else:
            recorder.done(kind, sent, sent, trio.current_time())

    async def _list_pods(self, until: float) -> None:
        """List the pods repeatedly, page by page."""
        first = self._pods.key(0)
        end = self._pods.key(len(self._pods) - 1) + b"\0"
        key = first
        revision = 0
        turn = 0
        while len(self._pods) and trio.current_time() < until and not self.stop.is_set():
            request = range_request(key, end, limit=self._size.page, revision=revision)
            key = first
            revision = 0
            with self._recording("pages", READ):
                link = self._links[turn % len(self._links)]
                page: RangeResponse = await link.unary(KV["Range"], request, timeout=self._timeout_s)
                if page.more:
                    key = page.kvs[-1].key + b"\0"
                    revision = request.revision or page.header.revision
            turn += 1
            await trio.sleep(KUBERNETES_PAGE_PAUSE_S)
