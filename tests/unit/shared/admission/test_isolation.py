"""One bad client and a good one, at a real node, through a proxy, and through NGINX."""

import base64
import json
import math
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from clientctl import Client
from clientctl.errors import NotDone
from proxyd.watch.stream import FEED_WATCHES
from raftd.serving.admission import lanes, unsent
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.transport import listener
from raftd.shared import budgets, errors
from raftd.shared.errors import Status
from raftd.shared.http2.client import ClientConnection
from raftd.shared.http2.grpc import request_block
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.method import path_of
from tests.support import http
from tests.support.methods import KV, WATCH
from tests.support.nodes.via import a_server
from tests.support.processes.nginx import NGINX
from tests.support.streams import limit_unsent
from tests.support.waiting import BOUND_S, until
from tests.unit.shared.admission.watches import watches

LIST = rpc.RangeRequest(key=b"/d/", range_end=b"/d0")
pytestmark = pytest.mark.parametrize("via", ["node", "proxy", NGINX])


@pytest.fixture
def server(tmp_path, via, monkeypatch):
    """Return a context that yields the address, its server's admission, and the good client's channel."""
    made, init = [], FairAdmission.__init__

    def remember(self, *arguments):
        init(self, *arguments)
        made.append(self)

    monkeypatch.setattr(FairAdmission, "__init__", remember)

    @asynccontextmanager
    async def serve():
        with trio.fail_after(BOUND_S):
            async with a_server(tmp_path, via) as (address, _), connect(address, isolated=True) as good:
                await good.unary(KV["Put"], rpc.PutRequest(key=b"k"), wait_for_ready=True)
                yield address, made[-1], good

    return serve


@contextmanager
def occupied(lane):
    """Fill a lane's window. Otherwise a fast server executes each request before it reads the next."""
    blocker = SimpleNamespace(cost=1 << 40, began_at=0.0, is_queued=False)
    assert lane.try_enter(blocker)
    yield
    blocker.admitted_at = time.monotonic()
    lane.leave(blocker, blocker.admitted_at)


async def fill(channel):
    for number in range(4):
        await channel.unary(KV["Put"], rpc.PutRequest(key=b"/d/%d" % number, value=bytes(100_000)))


async def frozen_lister(address, count):
    """Return a connection that has asked for lists and opens no window for them."""
    host, _, port = address.rpartition(":")
    raw, http2 = await trio.open_tcp_stream(host, int(port)), ClientConnection(1 << 30)
    for _ in range(count):
        stream = http2.open(request_block(path_of(KV["Range"]), "localhost", "http", ()))
        http2.send(stream, LIST.SerializeToString())
        http2.end(stream)
    data = http2.data_to_send()
    settings = 24 + 9 + int.from_bytes(data[24:27], "big")
    await raw.send_all(data[:24] + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)) + data[settings:])
    return raw


async def test_a_frozen_lister_holds_only_its_share(server, monkeypatch):
    limit_unsent(monkeypatch, 5_000_000)
    monkeypatch.setattr(unsent, "PRESSED_STALL_S", BOUND_S)
    async with server() as (address, admission, good):
        await fill(good)
        async with await frozen_lister(address, 22):
            await until(lambda: admission.unsent.deferred)
            ((frozen, deferred),) = admission.unsent.deferred.items()
            # How many calls are answered depends on how soon the first bytes of each reply leave.
            await until(lambda: frozen.client.calls == 22 and frozen.client.in_flight == len(deferred))
            assert frozen.unsent_bytes < 5_500_000
            assert len((await good.unary(KV["Range"], LIST)).kvs) == 4
        await until(lambda: not admission.unsent.deferred)
        await until(lambda: not any(client.in_flight for client in admission.clients.by_name.values()))


async def test_a_reply_beyond_the_budget_leaves_the_reserve_to_others(server, monkeypatch):
    """Its reader may be slow, and is not cut off then."""
    limit_unsent(monkeypatch, 250_000)
    monkeypatch.setattr(unsent, "PRESSED_STALL_S", 2 * BOUND_S)
    async with server() as (address, admission, good):
        await fill(good)
        await good.unary(KV["Put"], rpc.PutRequest(key=b"k", value=bytes(20_000)))
        async with await frozen_lister(address, 1):
            await until(lambda: admission.unsent.total_bytes > 300_000)
            for _ in range(5):
                assert (await good.unary(KV["Range"], rpc.RangeRequest(key=b"k"))).count == 1
            async with await frozen_lister(address, 1):
                await until(lambda: admission.unsent.deferred)  # too large for the reserve
        await until(lambda: not admission.unsent.total_bytes)


async def test_many_frozen_listers_are_evicted(server, monkeypatch):
    limit_unsent(monkeypatch, 1_000_000)
    monkeypatch.setattr(unsent, "PRESSED_STALL_S", 0.05)
    monkeypatch.setattr(unsent, "STALL_CHECK_S", 0.01)
    async with server() as (address, admission, good):
        await fill(good)
        frozen = [await frozen_lister(address, 1) for _ in range(8)]
        await until(lambda: admission.clients.refusals >= 4)
        monkeypatch.setattr(unsent, "PRESSED_STALL_S", 0.5)  # the good client must not look stalled
        assert len((await good.unary(KV["Range"], LIST)).kvs) == 4
        for raw in frozen:
            await raw.aclose()


async def test_a_client_that_reads_gets_all_replies_however_small_the_budget(server, monkeypatch):
    limit_unsent(monkeypatch, 100_000)
    monkeypatch.setattr(unsent, "PRESSED_STALL_S", BOUND_S)
    counts = []
    async with server() as (_, _, good):
        await fill(good)

        async def read(method, request):
            counts.append((await good.unary(KV[method], request)).ByteSize() // 100_000)

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(read, "Range", LIST)
                nursery.start_soon(read, "Range", rpc.RangeRequest(key=b"/d/0"))
                nursery.start_soon(read, "Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_range=LIST)]))
                put = rpc.PutRequest(key=b"/d/1", value=bytes(100_000), prev_kv=True)
                nursery.start_soon(read, "Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]))
        assert sorted(counts) == [1] * 16 + [4] * 16
        (pair,) = (await good.unary(KV["Range"], rpc.RangeRequest(key=b"/d/1"))).kvs
        assert pair.version == 9, "a write is never executed again"


async def json_put(address, value):
    body = json.dumps({"key": "Zg==", "value": base64.b64encode(value).decode()}).encode()
    answer = await http.get(address, "/v3/kv/put", method="POST", body=body)
    if answer.status != 200:
        error = json.loads(answer.text)
        raise Status(error["code"], error["message"], Outcome.NOT_DONE)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("sender", ["stock", "library", "json"])
@pytest.mark.parametrize("cause", ["memory", "time"])
async def test_every_protocol_is_refused_by_the_same_rules(server, monkeypatch, sender, cause):
    async with server() as (address, admission, good), Client([address], timeout=4) as library:
        await library.put("k", "")
        assert admission.lanes.large.try_enter(SimpleNamespace(cost=1 << 40, began_at=0.0))
        if cause == "memory":
            monkeypatch.setattr(lanes, "BUFFER_BYTES", 0)
        value, texts = bytes(100_000), []
        send = {
            "stock": partial(good.unary, KV["Put"], rpc.PutRequest(key=b"f", value=value)),
            "library": partial(library.put, "f", value),
            "json": partial(json_put, address, value),
        }[sender]

        async def refused():
            with pytest.raises((Status, NotDone)) as raised:
                await send()
            texts.append((raised.value.code, raised.value.text.rpartition("limit of ")[2]))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(refused)
            if cause == "time":
                await until(lambda: admission.lanes.delayed)
                admission.lanes.expire(math.inf)
        limit = "0 MiB" if cause == "memory" else "5 s"
        assert texts == [(errors.RESOURCE_EXHAUSTED, f"{limit} of queued requests")]
        assert not (await good.unary(KV["Range"], rpc.RangeRequest(key=b"f"))).kvs
        assert not admission.lanes.queued_bytes
        assert not any(client.in_flight for client in admission.clients.by_name.values())


async def test_json_watches_count_as_streams_and_hold_up_no_request(server, monkeypatch):
    monkeypatch.setattr(budgets, "STREAMS", 20)
    body = b'{"create_request": {"key": "aw=="}}'
    async with server() as (address, admission, _), AsyncExitStack() as stack:
        statuses = []
        for _ in range(30):
            stream = await stack.enter_async_context(await http.open_stream(address, None))
            statuses.append(
                (await http.ask(stream, address, "/v3/watch", method="POST", body=body, enough=bool)).status
            )
        assert statuses[:20] == [200] * 20
        assert statuses[-1] == 429
        assert not any(client.in_flight for client in admission.clients.by_name.values())
        await json_put(address, b"v")


@pytest.mark.slow
async def test_a_lone_client_may_watch_any_number_of_keys_on_one_stream(server):
    async with server() as (_, _, good), good.stream(WATCH) as stream:
        assert await watches(stream, 12_000) == [""] * 12_000


@pytest.mark.parametrize("sender", ["stock", "library"])
@pytest.mark.slow
async def test_a_put_overtakes_a_flood_of_large_ones(server, sender):
    async with server() as (address, admission, good), connect(address, isolated=True) as stock:
        async with Client([address], timeout=BOUND_S) as library, trio.open_nursery() as nursery:
            value = bytes(300_000)
            send = {
                "stock": partial(
                    stock.unary, KV["Put"], rpc.PutRequest(key=b"f", value=value), timeout=BOUND_S
                ),
                "library": partial(library.put, "f", value),
            }[sender]
            with occupied(admission.lanes.large):
                for _ in range(40):
                    nursery.start_soon(send)
                await until(lambda: admission.lanes.delayed)
                revision = (await good.unary(KV["Put"], rpc.PutRequest(key=b"k"))).header.revision
        (flooded,) = (await good.unary(KV["Range"], rpc.RangeRequest(key=b"f"))).kvs
        assert (flooded.create_revision, flooded.version) == (revision + 1, 40)
        assert (admission.lanes.large.in_flight, admission.lanes.queued_bytes) == (0, 0)


async def test_a_flood_beyond_the_queue_is_refused_by_name_and_not_done(server, monkeypatch):
    monkeypatch.setattr(lanes, "BUFFER_BYTES", 1 << 20)
    refusals = []
    async with server() as (_, admission, good):

        async def put():
            try:
                await good.unary(KV["Put"], rpc.PutRequest(key=b"f", value=bytes(200_000)))
            except Status as refused:
                refusals.append(
                    (refused.code, refused.text.rpartition("limit of ")[2], refused.known_outcome)
                )

        async with trio.open_nursery() as nursery:
            with occupied(admission.lanes.large):
                for _ in range(60):
                    nursery.start_soon(put)
                await until(lambda: len(refusals) + admission.lanes.delayed == 60)
        assert set(refusals) == {(errors.RESOURCE_EXHAUSTED, "1 MiB of queued requests", Outcome.NOT_DONE)}
        assert (await good.unary(KV["Range"], rpc.RangeRequest(key=b"f"))).kvs[0].version == 60 - len(
            refusals
        )


async def test_leaked_watches_leave_some_for_others(server, via, monkeypatch):
    monkeypatch.setattr(budgets, "WATCHES", 50 if via == "node" else 50 * (1 + FEED_WATCHES))
    async with server() as (address, admission, good), connect(address, isolated=True) as bad:
        async with bad.stream(WATCH) as leak, good.stream(WATCH) as stream:
            reasons = await watches(leak, 70)
            assert reasons[:50] == [""] * 50
            assert all("this client exceeds its share of the limit" in reason for reason in reasons[50:])
            assert await watches(stream, 3) == [""] * 3
            assert sorted(client.watches for client in admission.clients.by_name.values())[-2:] == [3, 50]
        await until(lambda: not any(client.watches for client in admission.clients.by_name.values()))


async def test_leaked_streams_leave_some_for_others(server, monkeypatch):
    monkeypatch.setattr(budgets, "STREAMS", 20)
    refusals = []

    async def leak(bad):
        try:
            async with bad.stream(WATCH) as stream:
                await stream.receive_all()
        except Status as refused:
            refusals.append(refused.text)

    async with server() as (address, _, good), connect(address, isolated=True) as bad:
        async with trio.open_nursery() as nursery:
            for _ in range(25):
                nursery.start_soon(leak, bad)
            await until(lambda: len(refusals) == 5)
            async with good.stream(WATCH) as stream:
                assert await watches(stream, 1) == [""]
            nursery.cancel_scope.cancel()
    assert "limit of 20 open streams" in refusals[0]


async def test_leaked_connections_make_room_for_a_new_client(server, monkeypatch):
    async with server() as (address, admission, good):
        before = len(admission.accounts)
        leaked = [await frozen_lister(address, 0) for _ in range(32)]
        await until(lambda: len(admission.accounts) == before + 32)
        highest = max(raw.socket.fileno() for raw in leaked)
        bounds = iter([highest])
        monkeypatch.setattr(listener, "first_reserved", lambda _: next(bounds, float("inf")))
        async with connect(address, isolated=True) as new:
            await new.unary(KV["Put"], rpc.PutRequest(key=b"k"))
        assert admission.evicted == 2
        assert any(it.used_at > 0 and not it.connection.has_calls for it in admission.accounts)
        await good.unary(KV["Put"], rpc.PutRequest(key=b"k"))
        for raw in leaked:
            await raw.aclose()


async def test_clients_are_told_apart_by_their_own_addresses(server):
    async with server() as (address, admission, _):
        host, _, port = address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port), local_address="127.0.0.21") as stream:
            await http.ask(stream, address, "/v3/kv/put", method="POST", body=b'{"key":"aw=="}')
            assert "host 127.0.0.21" in {account.owner() for account in admission.accounts}
