"""What clients do. They note each call and each event in one history."""

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

import trio
from google.protobuf.message import Message

from clientctl.errors import Compacted, KeyValueError, NotDone
from clientctl.requests import compare, txn_request
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.shared import errors
from raftd.shared.limits import KIB
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.auth_pb2 import AuthenticateRequest
from raftd.shared.transport.client.channel import connect
from tests.full_stack.accounts import Account
from tests.full_stack.actor import RETRY_S, Actor
from tests.full_stack.addresses import ROOT_CLIENT, ROOT_WORKER, endpoint_of
from tests.full_stack.beliefs import Beliefs
from tests.full_stack.cluster import Cluster
from tests.full_stack.connections import Library, Plain
from tests.full_stack.json_link import connect_json
from tests.full_stack.ledger import Ledger
from tests.full_stack.story import PADDING
from tests.full_stack.vocabulary import KEYS, PROXIES, USERS, means
from tests.harness.histories.access import REFUSALS, ROOT, needs_for
from tests.harness.histories.records import Delivery, History, Outcome, Watch, one_line

TIMEOUT_S = 3.0
RENEWAL_S = 0.4
STEADY_PUTS = 12
BUSY_PAUSE_S = (0.02, 0.2)


@dataclass
class Knowledge:
    """What all clients share."""

    history: History
    ledger: Ledger
    revision: int = 1
    """The highest in any answer."""
    compacted: int = 0
    """The highest revision at which somebody has tried to compact."""
    leases: dict[int, int] = field(default_factory=dict)
    """The latest ID of each lease of the script."""
    observed: dict[int, bytes] = field(default_factory=dict)
    """The value that each open observer of the election has shown last."""
    beliefs: Beliefs = field(default_factory=Beliefs)
    ticks: dict[object, int] = field(default_factory=dict)
    """The fencing token of each claimed tick, by its due time."""
    is_loaded: bool = False
    """True while clients are to `keep_busy`."""
    caches: list[tuple[Client, bytes, Mapping[bytes, bytes]]] = field(default_factory=list)
    """Those that stay open to the end, each with its owner and its prefix."""
    numbers: Iterator[int] = field(default_factory=partial(itertools.count, 100))
    """For values and IDs, each of which is used once."""


def _range(keys: str) -> dict[str, bytes]:
    first, _, end = keys.encode().partition(b"..")
    return {"key": first, "range_end": end}


class Client(Actor):
    def __init__(self, name: str, cluster: Cluster, known: Knowledge) -> None:
        kind, _, first = name.partition("-at-")
        servers = cluster.proxies if first in PROXIES else cluster.possible_nodes
        endpoints = [endpoint_of(server) for server in sorted(servers, key=first.__ne__)]
        user = (
            ROOT
            if name in (ROOT_CLIENT, ROOT_WORKER)
            else cluster.world.random(f"user {name}").choice((*USERS * 2, ROOT))
        )
        self.account = Account(cluster, user)
        opening = (
            Library
            if kind in ("clientctl", "worker")
            else partial(Plain.to, connect_json if kind == "json" else connect)
        )
        super().__init__(name, cluster, partial(opening, endpoints, self.account))
        if cluster.has_users:
            self.story.tell(f"{name} is {user}")
        self._known = known
        self._error: tuple[int, str] | None = None
        """Of the last call that failed."""
        self._watching: list[trio.CancelScope] = []

    @means("puts {key}", 5)
    async def put(self, key: str) -> Message | None:
        return await self._call(self._put(key))

    @means("puts {key} and gives up after {ms} ms", 2)
    async def put_impatiently(self, key: str, ms: int) -> None:
        await self._call(self._put(key), ms / 1000)

    @means("puts {key} {count} times at once")
    async def put_many(self, key: str, count: int) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(self.put, key)

    @means("keeps putting {key} for {ms} ms", 2)
    async def keep_putting(self, key: str, ms: int) -> None:
        """Start puts at a steady rate, so that they share log entries with whatever else happens."""
        async with trio.open_nursery() as nursery:
            for _ in range(STEADY_PUTS):
                nursery.start_soon(self.put, key)
                await trio.sleep(ms / 1000 / STEADY_PUTS)

    @means("puts and reads {key} with its {token} token", feature="users")
    async def use_other_token(self, key: str, token: str) -> None:
        for request in (self._put(key), rpc.RangeRequest(**_range(key))):
            await self._call(request, token=token)

    @means("signs in with its {password} password", feature="users")
    async def sign_in(self, password: str) -> None:
        request = AuthenticateRequest(name=self.account.user, password=self.account.password(password))
        await self._call(request, token="missing")

    @means("puts {key} with {kib} KiB", 0.15)
    async def put_large(self, key: str, kib: int) -> Message | None:
        request = self._put(key)
        request.value = request.value.ljust(kib * KIB, PADDING.encode())
        return await self._call(request)

    @means("puts {count} long keys under {key}, deletes some and compacts", 0.7)
    async def churn_long_keys(self, count: int, key: str) -> None:
        """The keys share their first trie link, and some their second."""
        chunk = PADDING * CHUNK_BYTES
        for number in range(count):
            await self.put(f"{key}{chunk}{number % 3}{chunk}{number}")
        await self._call(
            rpc.DeleteRangeRequest(
                key=f"{key}{chunk}{count % 2}".encode(), range_end=f"{key}{chunk}3".encode()
            )
        )
        await self.put(key)
        await self.compact(0)

    @means("replaces {key}", 3)
    async def replace(self, key: str) -> None:
        await self._call(self._put(key, prev_kv=True))

    @means("updates {key} {count} times if unchanged", 2)
    async def update(self, key: str, count: int) -> None:
        revision = 0
        for _ in range(count):
            unchanged, get = compare(key, "mod", "=", revision), rpc.RangeRequest(**_range(key))
            response = await self._call(txn_request([unchanged], [self._put(key), get], [get]))
            if response is None:
                return
            revision = sum(pair.mod_revision for pair in response.responses[-1].response_range.kvs)

    @means("moves {key} to {other_key}", 2)
    async def move(self, key: str, other_key: str) -> None:
        steps = [rpc.DeleteRangeRequest(**_range(key), prev_kv=True), self._put(other_key)]
        await self._call(txn_request([compare(key, "version", ">", 0)], steps, []))

    @means("puts {key} and reads {keys} in one transaction")
    async def put_and_get(self, key: str, keys: str) -> None:
        await self._call(txn_request([], [self._put(key), rpc.RangeRequest(**_range(keys))], []))

    @means("deletes {keys}", 2)
    async def delete(self, keys: str) -> None:
        await self._call(rpc.DeleteRangeRequest(**_range(keys)))

    @means("reads {keys}", 6)
    async def get(self, keys: str) -> Message | None:
        return await self._call(rpc.RangeRequest(**_range(keys)))

    @means("reads {keys} without asking the leader")
    async def get_serializable(self, keys: str) -> None:
        await self._call(rpc.RangeRequest(**_range(keys), serializable=True))

    @means("reads up to {count} of {keys} as of {back} revisions ago")
    async def get_past(self, count: int, keys: str, back: int) -> None:
        await self._call(rpc.RangeRequest(**_range(keys), limit=count, revision=self._ago(back)))

    @means("puts and reads {key} until both succeed", 2)
    async def insist(self, key: str) -> None:
        """Give up only when the user may lack the permission, or an alarm may be raised."""
        pause_s = RETRY_S
        while not (await self.put(key) and await self.get(key)):
            if (self._error in REFUSALS and not self.may_use(key)) or self._error == errors.NO_SPACE:
                return
            await trio.sleep(pause_s := min(1.2 * pause_s, 1.0))

    async def insist_on_permitted_key(self) -> None:
        await self.insist(next(filter(self.may_use, ("b", *KEYS)), "b"))

    async def keep_busy(self) -> None:
        """Write and read, one call at a time, until the load ends."""
        random = self.cluster.world.running.random
        while self._known.is_loaded:
            call = random.choice(
                (self.put, self.put, self.replace, self.delete, self.get, self.get_serializable)
            )
            await call(random.choice(KEYS))
            await trio.sleep(random.uniform(*BUSY_PAUSE_S))

    def may_use(self, key: str) -> bool:
        needs = needs_for("read", key.encode()) + needs_for("write", key.encode())
        return self.account.surely_may(needs, self.story.now)

    @means("compacts all but {back} revisions", 0.7)
    async def compact(self, back: int) -> None:
        self._known.compacted = max(self._known.compacted, self._ago(back))
        if await self._call(rpc.CompactionRequest(revision=self._ago(back))):
            self.story.count("compactions")

    @means("takes lease {lease} of {ttl} s with a key, and renews it for {seconds} s")
    async def hold_lease(self, lease: int, ttl: int, seconds: float) -> None:
        lease_id = self._known.leases[lease] = next(self._known.numbers)
        end = self.story.now + seconds
        await self._call(rpc.LeaseGrantRequest(ID=lease_id, TTL=ttl))
        await self._call(self._put(f"lease{lease_id}", lease=lease_id))
        while self.story.now + RENEWAL_S < end:
            await trio.sleep(RENEWAL_S)
            await self._call(rpc.LeaseKeepAliveRequest(ID=lease_id))

    @means("puts {key} with lease {lease}", 2)
    async def attach(self, key: str, lease: int) -> None:
        await self._call(self._put(key, lease=self._lease_id(lease)))

    @means("renews lease {lease}")
    async def renew(self, lease: int) -> None:
        await self._call(rpc.LeaseKeepAliveRequest(ID=self._lease_id(lease)))

    @means("revokes lease {lease}", 0.4)
    async def revoke(self, lease: int) -> None:
        await self._call(rpc.LeaseRevokeRequest(ID=self._lease_id(lease)))

    @means("watches {keys}")
    async def watch(self, keys: str) -> None:
        self.tasks.start_soon(self._watch, rpc.WatchCreateRequest(**_range(keys)))

    @means("watches {keys} from {back} revisions ago")
    async def watch_past(self, keys: str, back: int) -> None:
        request = rpc.WatchCreateRequest(**_range(keys), start_revision=self._ago(back), progress_notify=True)
        self.tasks.start_soon(self._watch, request)

    @means("watches {keys} with previous values for {seconds} s")
    async def watch_briefly(self, keys: str, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._watch(rpc.WatchCreateRequest(**_range(keys), prev_kv=True))

    async def keep_watching(self, keys: str) -> None:
        """Watch, and watch again whenever that ends, for as long as the load lasts."""

        async def watch_again() -> None:
            while self._known.is_loaded:
                await self._watch(rpc.WatchCreateRequest(**_range(keys)))
                await trio.sleep(max(BUSY_PAUSE_S))

        self.tasks.start_soon(watch_again)

    async def close_watches(self) -> None:
        while self._watching:
            self._watching.pop().cancel()

    def _put(self, key: str, **options: object) -> rpc.PutRequest:
        return rpc.PutRequest(key=key.encode(), value=b"v%d" % next(self._known.numbers), **options)

    def _ago(self, back: int) -> int:
        return max(1, self._known.revision - back)

    def _lease_id(self, lease: int) -> int:
        return self._known.leases.get(lease, lease)

    async def _call(
        self, request: Message, timeout_s: float = TIMEOUT_S, token: str = "current"
    ) -> Message | None:
        try:
            credentials = await self.connection.credentials(token)
        except KeyValueError as error:
            self._error = error.code, error.text
            return self.story.tell(f"{self.name} cannot sign in: {error}")
        call = self._known.history.begin(self.name, request, self.story.now)
        call.credentials = credentials
        try:
            call.answer(await self.connection.call(request, timeout_s, credentials), self.story.now)
            self._known.revision = max(self._known.revision, call.response.header.revision)
            result = f"revision {call.response.header.revision}"
        except KeyValueError as error:
            outcome = Outcome.NOT_DONE if isinstance(error, NotDone) else Outcome.UNKNOWN
            call.error = self._error = error.code, error.text
            call.refuse(self.story.now, Outcome.NO_LEASE if call.error == errors.LEASE_NOT_FOUND else outcome)
            self.story.count("calls refused for their user", call.error in REFUSALS)
            result = f"{outcome.value}, {error.text}"
        self.story.count(f"calls {call.outcome.value}")
        self.story.tell(f"{self.name}: {one_line(request)} → {result}")
        return call.response

    async def _watch(self, request: rpc.WatchCreateRequest) -> None:
        watch = Watch(self.name, request.key, request.range_end, request.start_revision, caught_up=True)
        watch.user, begun = self.account.user, self.story.now
        self._known.history.watches.append(watch)
        self._watching.append(scope := trio.CancelScope())
        try:
            with scope:
                await self.connection.follow(request, partial(self._take, watch))
        except Compacted as error:
            self.story.count("watches compacted")
            due = max((event.kv.mod_revision + 1 for event in watch.events), default=watch.start_revision)
            if not (due < error.compact_revision <= self._known.compacted or self.cluster.is_recovering):
                self.story.fail("a watch is cancelled for no reason", f"{self.name} at {due}: {error}")
        except KeyValueError as error:
            self.story.count("watches refused")
            self.story.tell(f"{self.name}: a watch ends, {error}")
            if not self.account.explains(error, needs_for("read", request.key, request.range_end), begun):
                self.story.fail("a watch is cancelled for no reason", f"{self.name}: {error}")
        finally:
            watch.caught_up = False

    def _take(self, watch: Watch, response: rpc.WatchResponse) -> None:
        if response.created:
            watch.start_revision = watch.start_revision or response.header.revision + 1
        elif response.events:
            watch.deliveries.append(Delivery(self.story.now, response.events))
            self.story.count("events", len(response.events))
            self.story.tell(f"{self.name} sees revisions {[it.kv.mod_revision for it in response.events]}")
        else:
            watch.deliveries.append(Delivery(self.story.now, progress=response.header.revision))
