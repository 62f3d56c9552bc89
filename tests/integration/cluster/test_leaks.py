"""Whatever comes and goes leaves nothing behind in a node, a proxy or a client.

A leak of a few bytes is lost in the noise of a process's size, so objects are counted instead, by type.
"""

import gc
import json
import os
import sys
from base64 import b64encode
from collections import Counter, deque
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import NamedTuple
from weakref import WeakSet

import pytest
import trio

from clientctl.client import Client
from clientctl.errors import KeyValueError, WaitTimeout
from raftd.core.log import Log
from raftd.duties.health.waits import Waits
from raftd.kv import TABLES
from raftd.kv.limits import LIMITS
from raftd.kv.mvcc.version_cache import VersionCache
from raftd.services.keepalive_forwarding import _Pending
from raftd.serving.backlog import Backlog
from raftd.serving.transport.connection import ServedConnection
from raftd.serving.usage.registry import Clients
from raftd.serving.usage.slow_log import RateLimitedLog, SlowLog
from raftd.shared.pb import lock_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.auth_pb2 import AuthenticateRequest
from raftd.shared.transport.client.channel import Channel, connect
from raftd.store.tables.block_cache import Block
from tests.support.http import get
from tests.support.methods import AUTH, KV, LEASE, WATCH
from tests.support.nodes.serving import Process, proxy_of, serving
from tests.support.waiting import BOUND_S, until

TIMES, WARM_UP_TIMES, AT_ONCE = 1000, 200, 50
GROWTH_MAX = TIMES // 4
"""Half of the calls go through the proxy, so the smallest leak is twice as large as this."""
PASSWORD = "secret"
MONTH_S = 30 * 86_400
USAGE_WINDOWS = 3
"""A server remembers a client for `top` until this many windows have ended."""
SMALL_CACHES = {
    "raftd.store.tables.memtable.MAX_CACHED_RECORDS": 8,
    "raftd.store.tables.immutable_memtable.CACHED_BATCH_ROWS_MAX": 4,
    "proxyd.routing.connection_state.CONNECTIONS_MAX": 4,
    "proxyd.config.WATCH_CACHE_BATCHES": 4,
}
"""A cache that is still filling looks like a leak."""
NOT_COUNTED = (Backlog, Block, Log, Process, VersionCache, Waits)
"""These have bounds that the test does not reach, except for `Process`, which is the test's own record."""
LOCK = lock_pb2.DESCRIPTOR.services_by_name["Lock"].methods_by_name


class Way(NamedTuple):
    """A server's address, and lasting connections to it: the library's, and that of a stock client."""

    address: str
    client: Client
    channel: Channel


async def key(way, name):
    await way.client.put(name, "x")
    await way.channel.unary(KV["Put"], rpc.PutRequest(key=name, value=b"y"))
    await way.channel.unary(KV["Range"], rpc.RangeRequest(key=name))
    await way.client.get(name, prefix=True)
    await way.client.delete(name)


async def long_key(way, name):
    await key(way, b"common" * 100 + name * 100)


async def refused_write(way, name):
    with pytest.raises(KeyValueError, match="lease not found"):
        await way.client.put(name, "x", lease=1)


async def lease(way, name):
    async with way.client.lease(MONTH_S) as kept:
        await way.client.put(name, "x", lease=kept.id)


async def keepalive_stream(way, name):
    granted = await way.client.lease_grant(MONTH_S)
    async with way.channel.stream(LEASE["LeaseKeepAlive"]) as stream:
        await stream.send(rpc.LeaseKeepAliveRequest(ID=granted.ID))
        await stream.receive_all()
    await way.client.lease_revoke(granted.ID)


async def expired_lease(way, name):
    await way.client.put(name, "x", lease=(await way.client.lease_grant(1)).ID)


async def watch(way, name):
    async with way.client.watch(name, prefix=True) as events:
        await way.client.put(name, "x")
        await events.receive()
    await way.client.delete(name)


async def watch_stream(way, name):
    async with way.channel.stream(WATCH) as stream:
        await stream.send(rpc.WatchRequest(create_request={"key": name}))
        await stream.receive_all()


async def lock(way, name):
    async with way.client.lock(name, ttl=MONTH_S):
        with pytest.raises(WaitTimeout):
            async with way.client.lock(name, ttl=MONTH_S, timeout=0):
                pass


async def stock_lock(way, name):
    async with way.client.lease(MONTH_S) as kept:
        await way.channel.unary(LOCK["Lock"], lock_pb2.LockRequest(name=name, lease=kept.id))


async def election(way, name):
    async with way.client.election(name, ttl=MONTH_S).campaign("me"):
        pass


async def job(way, name):
    queue = way.client.queue("jobs", ttl=MONTH_S)
    await queue.put("x")
    async with queue.take():
        pass


async def client(way, name):
    async with Client([way.address], timeout=BOUND_S) as passing:
        await passing.delete(name)


async def json_connection(way, name):
    body = json.dumps({"key": b64encode(name).decode()}).encode()
    assert (await get(way.address, "/v3/kv/range", method="POST", body=body)).status == 200


async def user(way, name):
    await way.client.call_auth("UserAdd", name=name, options={"no_password": True})
    await way.client.call_auth("UserDelete", name=name)


async def token(way, name):
    reply = await way.channel.unary(AUTH["Authenticate"], AuthenticateRequest(name="root", password=PASSWORD))
    await way.channel.unary(KV["Range"], rpc.RangeRequest(key=name), metadata={"token": reply.token})


KINDS = (
    *(key, long_key, refused_write, lease, keepalive_stream, expired_lease, watch, watch_stream),
    *(lock, stock_lock, election, job, client, json_connection, user, token),
)


def product_variables():
    names = [name for name in sys.modules if name.startswith(("raftd", "proxyd", "clientctl"))]
    return [value for name in names for value in vars(sys.modules[name]).values()]


def forget_recent_calls():
    for variable in product_variables():
        if hasattr(variable, "cache_info") and variable.cache_info().maxsize:
            variable.cache_clear()
    for clients in [each for each in gc.get_objects() if type(each) is Clients]:
        for _ in range(USAGE_WINDOWS):
            clients.next_window()
    trio._core._run.GLOBAL_RUN_CONTEXT.runner.deadlines._prune()


def with_containers(holders):
    """Return these objects and the containers that they hold, however deeply, by their ids."""
    found = {}
    while new := {id(holder): holder for holder in holders if id(holder) not in found}:
        found |= new
        holders = [
            held for held in gc.get_referents(*new.values()) if issubclass(type(held), (dict, list, tuple))
        ]
    return found


def is_ignored(holder):
    """A window of samples fills as time passes, and a slow log's as the machine gets busy, whatever the calls
    do."""
    return type(holder) in (*NOT_COUNTED, RateLimitedLog, SlowLog) or (
        type(holder) is deque and holder.maxlen is not None
    )


def census():
    """Return how many objects of each type are held, counting an object once for each of its holders."""
    forget_recent_calls()
    gc.collect()
    # The collector lists neither what existed before the tests began, nor containers of plain values.
    holders = with_containers(gc.get_objects() + product_variables())
    ignored = with_containers([holder for holder in holders.values() if is_ignored(holder)])
    held = gc.get_referents(*(holders[address] for address in holders.keys() - ignored.keys()))
    return Counter(type(each).__name__ for each in held)


def other_resources(members):
    with members.all[0].server.core.store.read() as reader:
        rows = {f"rows of {table}": reader.count(table) for table in TABLES}
    return Counter(rows, descriptors=len(os.listdir("/dev/fd")))


@pytest.fixture(autouse=True)
def small_caches(monkeypatch):
    for name, size in SMALL_CACHES.items():
        monkeypatch.setattr(name, size)
    # The session of a client that has gone stays for ten minutes.
    max_sessions = LIMITS.max_sessions
    object.__setattr__(LIMITS, "max_sessions", WARM_UP_TIMES)
    yield
    object.__setattr__(LIMITS, "max_sessions", max_sessions)


async def enable_users(members):
    """Return the credentials of root."""
    async with Client([members.all[0].address], timeout=BOUND_S) as admin:
        await admin.call_auth("UserAdd", name="root", password=PASSWORD)
        await admin.call_auth("UserGrantRole", user="root", role="root")
        await admin.call_auth("AuthEnable")
    return {"user": "root", "password": PASSWORD}


@asynccontextmanager
async def ways_to(members, *, with_users):
    """Yield the ways through a proxy and through a follower."""
    root = await enable_users(members) if with_users else {}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        addresses = await enter(proxy_of(members)), (await members.followers())[0].address
        yield [
            Way(
                address,
                await enter(Client([address], timeout=BOUND_S, **root)),
                await enter(connect(address)),
            )
            for address in addresses
        ]


async def settle(members, client):
    """Wait until the members keep nothing for leases, for the history or for their next flush."""

    async def has_no_leases():
        return not (await client.leases()).leases

    await until(has_no_leases)
    tables = [member.node.tables for member in members.all]
    revision = (await client.put("last", "x")).header.revision
    await client.compact(revision)
    await until(
        lambda: all(each.compacted_revision == revision and each.is_compaction_flushed for each in tables)
    )
    # A node drops the flushed memtables in its next turn.
    revision = (await client.put("last", "x")).header.revision
    await until(lambda: all(each.applied_revision == revision for each in tables))


async def leaks_of(kind, directory):
    """Return what has grown while `kind` came and went, and by how much."""
    numbers, counts = count(), []

    async def repeat(ways, times):
        for _ in range(times):
            number = next(numbers)
            await kind(ways[number % len(ways)], b"name-%05d" % number)

    async with serving(directory, 3) as members, ways_to(members, with_users=kind is token) as ways:
        for times in WARM_UP_TIMES, TIMES:
            async with trio.open_nursery() as nursery:
                for _ in range(AT_ONCE):
                    nursery.start_soon(repeat, ways, times // AT_ONCE)
            await settle(members, ways[0].client)
            # As text, or the next census would count this one.
            counts.append(json.dumps(census() + other_resources(members)))
    before, after = (Counter(json.loads(text)) for text in counts)
    return {name: growth for name, growth in (after - before).items() if growth > GROWTH_MAX}


@pytest.mark.sample("lease")
@pytest.mark.parametrize("kind", KINDS)
async def test_nothing_is_left_behind(kind, tmp_path, cheap_hashes):
    assert await leaks_of(kind, tmp_path) == {}


async def test_an_idle_node_keeps_no_answered_keepalive_or_ttl_query(tmp_path):
    """The census finds the last batch only if it happens to be a large one."""

    def count_requests():
        return sum(type(each) is _Pending for each in gc.get_objects())

    async with serving(tmp_path, 1) as members:
        member, before = members.all[0], count_requests()
        granted = await member.call(LEASE["LeaseGrant"], rpc.LeaseGrantRequest(TTL=MONTH_S))
        await member.call(LEASE["LeaseTimeToLive"], rpc.LeaseTimeToLiveRequest(ID=granted.ID))
        async with member.channel.stream(LEASE["LeaseKeepAlive"]) as stream:
            await stream.send(rpc.LeaseKeepAliveRequest(ID=granted.ID))
            await stream.receive_all()
            assert count_requests() <= before


async def test_a_server_keeps_no_closed_connection_that_it_has_pinged(tmp_path, monkeypatch):
    """The census finds it only if a round of pings happens to run while clients come and go."""
    monkeypatch.setattr("raftd.serving.transport.grpc_server.PING_INTERVAL_S", 0.01)
    pinged = WeakSet()
    monkeypatch.setattr(ServedConnection, "ping_if_silent", lambda connection: pinged.add(connection))

    def is_forgotten():
        gc.collect()
        return not pinged

    async with serving(tmp_path, 1) as members:
        async with connect(members.all[0].address) as channel:
            await channel.unary(KV["Range"], rpc.RangeRequest(key=b"k"))
            await until(lambda: pinged)
        await until(is_forgotten)


@pytest.mark.slow
async def test_a_leak_of_one_number_for_each_call_is_found(tmp_path):
    kept = {}

    async def leak(way, name):
        kept[name.decode()] = 0.5

    assert (await leaks_of(leak, tmp_path)).keys() == {"float"}
