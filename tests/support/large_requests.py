"""Requests whose work grows with the database, and measures of the event loop's turns."""

import base64
import gc
import http.client
import json
import sys
import time
import tracemalloc
from contextlib import closing, contextmanager
from functools import partial

import trio

from raftd.shared.pb import rpc_pb2 as rpc
from tests.support.methods import KV, LEASE, WATCH
from tests.support.waiting import BOUND_S

LEASE_ID = 7
ALL = {"key": b"k/", "range_end": b"k0"}
ALL_IN_JSON = {name: base64.b64encode(key).decode() for name, key in ALL.items()}


class LongestTurn(trio.abc.Instrument):
    """The most CPU time that the loop's own thread has used between two looks at its sockets."""

    def __init__(self):
        self.longest_s, self._began_s = 0.0, time.thread_time()

    def before_io_wait(self, timeout):
        self.longest_s = max(self.longest_s, time.thread_time() - self._began_s)

    def after_io_wait(self, timeout):
        self._began_s = time.thread_time()


@contextmanager
def no_turn_longer_than(share):
    """Fail if one turn of the loop takes more than this share of the block's CPU time, in all threads. That
    holds at any speed of the machine."""
    trio.lowlevel.add_instrument(turns := LongestTurn())
    gc.disable()
    began_s = time.process_time()
    try:
        yield
    finally:
        total_s = time.process_time() - began_s
        gc.enable()
        trio.lowlevel.remove_instrument(turns)
    assert turns.longest_s < share * total_s, f"one turn took {turns.longest_s:.3f} s of {total_s:.3f} s"


class _Copies(trio.abc.Instrument):
    def __init__(self, size_bytes, is_counting):
        self.by_turn, self._size_bytes, self._is_counting = [0], size_bytes, is_counting
        self._traced_bytes = 0

    def after_io_wait(self, timeout):
        self.by_turn.append(0)

    def on_call_or_return(self, *_):
        traced_bytes, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        self.by_turn[-1] += self._is_counting() and peak_bytes - self._traced_bytes >= self._size_bytes
        self._traced_bytes = traced_bytes


@contextmanager
def copies_by_turn(size_bytes, is_counting):
    """Yield a list with the number of calls in each turn of the loop that have allocated `size_bytes`.

    Timing cannot tell that: a large copy is up to 25 times slower if it causes page faults.
    Allocations of other threads count too, so `is_counting()` must be false while those work.
    """
    trio.lowlevel.add_instrument(copies := _Copies(size_bytes, is_counting))
    tracemalloc.start()
    sys.setprofile(copies.on_call_or_return)
    try:
        yield copies.by_turn
    finally:
        sys.setprofile(None)
        tracemalloc.stop()
        trio.lowlevel.remove_instrument(copies)


async def fill(channel, count, lease=LEASE_ID):
    """Put `count` keys below k/, all with one lease unless that is 0."""
    await channel.unary(LEASE["LeaseGrant"], rpc.LeaseGrantRequest(ID=LEASE_ID, TTL=3600), timeout=BOUND_S)

    async def put_each(starts):
        for start in starts:
            numbers = range(start, min(count, start + 100))
            puts = [
                {"key": b"k/%07d" % at, "value": b"%0100d" % (at * 7919 % count), "lease": lease}
                for at in numbers
            ]
            txn = rpc.TxnRequest(success=[{"request_put": put} for put in puts])
            await channel.unary(KV["Txn"], txn, timeout=BOUND_S)

    starts = iter(range(0, count, 100))
    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(put_each, starts)


def post(address, path, request, until=b""):
    """Return the body of a JSON call's reply, or its first line that contains `until`. Blocks."""
    with closing(http.client.HTTPConnection(address, timeout=BOUND_S)) as connection:
        connection.request(
            "POST", f"/v3/{path}", request if isinstance(request, bytes) else json.dumps(request)
        )
        with connection.getresponse() as reply:
            assert reply.status == 200, reply.read()
            return next(line for line in reply if until in line)


def in_json(path, request):
    return lambda channel: trio.to_thread.run_sync(post, channel.address, path, request)


def in_grpc(method, request):
    serialized = request.SerializeToString()
    return lambda channel: channel.unary(method, serialized, raw=True, as_chunks=True, timeout=BOUND_S)


def nested(operation, widths):
    width, *inner = widths
    return {"success": [{"request_txn": nested(operation, inner)} if inner else operation] * width}


async def watch_deletion(channel):
    """Delete all keys under two watches that need the events in different forms, then watch that in JSON."""
    async with channel.stream(WATCH) as stream:
        for prev_kv in (True, False):
            await stream.send(rpc.WatchRequest(create_request={**ALL, "prev_kv": prev_kv, "fragment": True}))
            await stream.receive_all()
        deleted = await channel.unary(KV["DeleteRange"], rpc.DeleteRangeRequest(**ALL), timeout=BOUND_S)
        missing = 2 * deleted.deleted
        while missing:
            missing -= sum(len(response.events) for response in await stream.receive_all())
    return {"create_request": {**ALL_IN_JSON, "start_revision": deleted.header.revision, "prev_kv": True}}


async def watch_in_json(channel, request):
    return await trio.to_thread.run_sync(partial(post, channel.address, "watch", request, until=b"DELETE"))


READS = {
    "JSON range": in_json("kv/range", ALL_IN_JSON),
    "JSON range of the keys": in_json("kv/range", {**ALL_IN_JSON, "keys_only": True}),
    "JSON range in a nested transaction": in_json("kv/txn", nested({"request_range": ALL_IN_JSON}, [1, 1])),
    "JSON transaction of many gets": in_json(
        "kv/txn", nested({"request_range": {"key": "aw=="}}, [25, 25, 25])
    ),
    "range by value": in_grpc(
        KV["Range"], rpc.RangeRequest(**ALL, sort_target="VALUE", sort_order="DESCEND")
    ),
    "range by version": in_grpc(
        KV["Range"], rpc.RangeRequest(**ALL, sort_target="VERSION", sort_order="ASCEND")
    ),
    "keys of a lease": in_grpc(LEASE["LeaseTimeToLive"], rpc.LeaseTimeToLiveRequest(ID=LEASE_ID, keys=True)),
}
