"""A mirror's copy of a key with a lease ends with its original, in simulated time."""

import itertools
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
import trio

from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import InvalidRequest, NotDone
from clientctl.mirror import Mirror
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event, KeyValue

TTL_S = 30
_IDS = itertools.count(1)


class Cluster:
    """Keys and leases that expire, with the calls of a client that a mirror makes."""

    def __init__(self):
        self.pairs, self.events, self.leases, self.is_up = {}, [], {}, True

    @property
    def header(self):
        return {"revision": len(self.events) + 1}

    def put(self, key, lease=0):
        self.pairs[key] = KeyValue(key=key, lease=lease, mod_revision=len(self.events) + 2)
        self.events.append(Event(kv=self.pairs[key]))

    def delete(self, key):
        if self.pairs.pop(key, None):
            self.events.append(
                Event(type=Event.DELETE, kv={"key": key, "mod_revision": len(self.events) + 2})
            )

    def grant(self, ttl_s=TTL_S, lasts_s=None):
        self.leases[lease := next(_IDS)] = (
            ttl_s,
            trio.current_time() + (ttl_s if lasts_s is None else lasts_s),
        )
        return lease

    def keys(self):
        self.leases = {lease: it for lease, it in self.leases.items() if it[1] > trio.current_time()}
        for pair in list(self.pairs.values()):
            if pair.lease and pair.lease not in self.leases:
                self.delete(pair.key)
        return set(self.pairs)

    async def _called(self):
        await trio.sleep(0.01)
        if not self.is_up:
            raise NotDone(errors.UNAVAILABLE, "down")
        self.keys()

    async def get(self, key):
        return rpc.RangeResponse(header=self.header)

    async def get_pages(self, key, prefix):
        self.keys()
        yield rpc.RangeResponse(header=self.header, kvs=self.pairs.values())

    def watch(self, key, start_revision, **_):
        self.position, self._next = WatchPosition(rpc.WatchCreateRequest()), start_revision
        return self

    async def receive_all(self):
        while not (events := self.events[self._next - 2 :]):
            await trio.sleep(0.5)
            await self._called()
        self._next += len(events)
        return [rpc.WatchResponse(header=self.header, events=events)]

    async def lease_grant(self, ttl_s):
        await self._called()
        return rpc.LeaseGrantResponse(ID=self.grant(ttl_s))

    async def lease_time_to_live(self, lease):
        await self._called()
        return rpc.LeaseTimeToLiveResponse(grantedTTL=self.leases.get(lease, [0])[0])

    async def lease_keep_alive(self, lease):
        await self._called()
        if ttl_s := self.leases.get(lease, [0])[0]:
            self.leases[lease] = ttl_s, trio.current_time() + ttl_s
        return rpc.LeaseKeepAliveResponse(TTL=ttl_s)

    async def execute_txn(self, request):
        await self._called()
        if {operation.request_put.lease for operation in request.success} - {0, *self.leases}:
            raise InvalidRequest(*errors.LEASE_NOT_FOUND[:2])
        for operation in request.success:
            if operation.HasField("request_put"):
                self.put(operation.request_put.key, operation.request_put.lease)
            else:
                self.delete(operation.request_delete_range.key)
        return rpc.TxnResponse(header=self.header, succeeded=True)


@pytest.fixture
async def source():
    made = Cluster()
    made.put(b"plain")
    made.put(b"held", made.grant(lasts_s=1000))
    return made


@pytest.fixture
def copies():
    return Cluster()


@asynccontextmanager
async def mirroring(source, copies, **options):
    async with trio.open_nursery() as nursery:
        nursery.start_soon((mirror := Mirror(source, copies, **options)).run)
        await trio.sleep(1)
        yield mirror
        nursery.cancel_scope.cancel()


async def test_a_copy_lasts_as_long_as_its_original(source, copies, autojump_clock):
    async with mirroring(source, copies):
        source.put(b"token", source.grant())
        await trio.sleep(TTL_S - 1)
        assert copies.keys() == {b"plain", b"held", b"token"}
        await trio.sleep(900)
        assert copies.keys() == {b"plain", b"held"}
        assert [event.kv.key for event in copies.events].count(b"held") == 1
        await trio.sleep(200)
        assert (copies.keys(), copies.leases) == ({b"plain"}, {})


@pytest.mark.parametrize("leases", [True, False])
async def test_a_copy_outlives_a_stopped_mirror_by_at_most_its_ttl(source, copies, autojump_clock, leases):
    async with mirroring(source, copies, leases=leases):
        await trio.sleep(100)
    await trio.sleep(TTL_S)
    assert copies.keys() == ({b"plain"} if leases else {b"plain", b"held"})


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("side", ["source", "copies"])
async def test_a_copy_that_expires_in_an_outage_comes_back(source, copies, autojump_clock, side, writes):
    down = source if side == "source" else copies
    async with mirroring(source, copies):
        down.is_up = False
        if writes:
            source.put(b"second", source.pairs[b"held"].lease)
        await trio.sleep(TTL_S + 1)
        assert copies.keys() == {b"plain"}
        down.is_up = True
        await trio.sleep(3 * TTL_S)
        assert copies.keys() == source.keys()


async def test_a_resumed_mirror_takes_over_the_keys_with_a_lease(source, copies, autojump_clock):
    async with mirroring(source, copies) as first:
        pass
    async with mirroring(source, copies, start_revision=first.next_revision):
        await trio.sleep(3 * TTL_S)
        assert copies.keys() == {b"plain", b"held"}
    assert [event.kv.key for event in copies.events] == [b"plain", b"held", b"held"]


async def test_a_key_whose_lease_has_already_ended_is_not_left_behind(source, copies, autojump_clock):
    async with mirroring(source, copies):
        source.put(b"brief", source.grant(lasts_s=0))
        await trio.sleep(2)
    assert [event.type for event in copies.events if event.kv.key == b"brief"] == [Event.PUT, Event.DELETE]


async def test_a_refused_renewal_ends_the_mirror_with_that_error(source, copies, autojump_clock):
    async def refuse(lease):
        raise InvalidRequest(errors.PERMISSION_DENIED, "denied")

    copies.lease_keep_alive = refuse
    with pytest.raises(InvalidRequest, match="denied"):
        await Mirror(source, copies).run()


async def test_a_refused_write_ends_the_mirror_with_that_error(source, copies, autojump_clock):
    async def refuse(request):
        raise InvalidRequest(errors.PERMISSION_DENIED, "denied")

    copies.execute_txn = refuse
    with trio.fail_after(TTL_S), pytest.raises(InvalidRequest, match="denied"):
        await Mirror(source, copies).run()


async def test_a_copy_is_renewed_a_few_times_in_its_ttl(source, copies, autojump_clock):
    copies.lease_keep_alive = AsyncMock(side_effect=copies.lease_keep_alive)
    async with mirroring(source, copies):
        await trio.sleep(TTL_S)
    assert 2 <= copies.lease_keep_alive.await_count <= 4
