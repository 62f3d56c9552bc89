"""A mirror's copy of a key with a lease ends with its original, in simulated time."""

import itertools
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
import trio

from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import InvalidRequest, LeaseLost, NotDone
from clientctl.mirror import Mirror
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event, KeyValue

TTL_S = 30
_IDS = itertools.count(1)


class Kept:
    def __init__(self, scope):
        self._scope = scope

    @property
    def remaining_s(self):
        return self._scope.deadline - trio.current_time()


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

    def grant(self, ttl_s=TTL_S, lasts_s=None, lease=0):
        self.leases[lease := lease or next(_IDS)] = (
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

    async def get(self, key, **_):
        await self._called()
        return rpc.RangeResponse(header=self.header)

    def get_pages(self, key, **_):
        """No generator: like the client's pages, these may be dropped half read."""
        self.keys()
        page = rpc.RangeResponse(header=self.header, kvs=[self.pairs[key] for key in sorted(self.pairs)])
        sending, pages = trio.open_memory_channel(1)
        with sending:
            sending.send_nowait(page)
        return pages

    def watch(self, key, start_revision, **_):
        self.position, self._next = WatchPosition(rpc.WatchCreateRequest()), start_revision
        return self

    async def receive_all(self):
        while not (events := self.events[self._next - 2 :]):
            await trio.sleep(0.5)
            await self._called()
        self._next += len(events)
        return [rpc.WatchResponse(header=self.header, events=events)]

    async def lease_grant(self, ttl_s, lease_id=0):
        await self._called()
        return rpc.LeaseGrantResponse(ID=self.grant(ttl_s, lease=lease_id), TTL=ttl_s)

    async def lease_time_to_live(self, lease):
        await self._called()
        return rpc.LeaseTimeToLiveResponse(grantedTTL=self.leases.get(lease, [0])[0])

    async def lease_keep_alive(self, lease):
        await self._called()
        if ttl_s := self.leases.get(lease, [0])[0]:
            self.leases[lease] = ttl_s, trio.current_time() + ttl_s
        return rpc.LeaseKeepAliveResponse(TTL=ttl_s)

    async def lease_revoke(self, lease):
        await self._called()
        self.leases.pop(lease, None)

    @asynccontextmanager
    async def keep_lease(self, lease, ttl_s, *, granted_at):
        async def renew():
            while True:
                await trio.sleep_until(kept.deadline - 2 * ttl_s / 3)
                try:
                    kept.deadline = trio.current_time() + (await self.lease_keep_alive(lease)).TTL
                except NotDone:
                    await trio.sleep(1)

        with trio.CancelScope(deadline=granted_at + ttl_s) as kept:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(renew)
                yield Kept(kept)
                nursery.cancel_scope.cancel()
        if kept.cancelled_caught:
            raise LeaseLost(errors.NOT_FOUND, "lost")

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
    assert [event.kv.key for event in copies.events] == [b"held", b"plain", b"held"]


async def test_a_key_whose_lease_has_already_ended_is_not_left_behind(source, copies, autojump_clock):
    async with mirroring(source, copies):
        source.put(b"brief", source.grant(lasts_s=0))
        await trio.sleep(2)
    assert [event.type for event in copies.events if event.kv.key == b"brief"] == [Event.PUT, Event.DELETE]


async def test_a_short_outage_of_the_source_costs_no_copy(source, copies, autojump_clock):
    async with mirroring(source, copies):
        for source.is_up in [False, True] * 5:
            await trio.sleep(TTL_S / 2)
    assert len(copies.events) == 2


async def test_a_copy_that_somebody_revokes_comes_back_and_is_reported(source, copies, autojump_clock):
    said = []
    async with mirroring(source, copies, say=said.append):
        copies.leases.clear()
        await trio.sleep(TTL_S)
        assert copies.keys() == source.keys()
    assert ["not renewed in time" in line for line in said] == [True]


@pytest.mark.parametrize("pause_s", [0, 2], ids=["in one batch", "later"])
async def test_a_reused_id_gets_a_copy_with_its_new_ttl(source, copies, autojump_clock, pause_s):
    async with mirroring(source, copies):
        lease = source.pairs[b"held"].lease
        source.delete(b"held")
        if pause_s:
            await trio.sleep(pause_s)
        source.put(b"second", source.grant(5, lasts_s=1000, lease=lease))
        await trio.sleep(2)
        assert [ttl_s for ttl_s, _ in copies.leases.values()] == [5]
        assert copies.keys() == {b"plain", b"second"}


async def test_a_key_that_moves_to_another_lease_is_never_absent(source, copies, autojump_clock):
    async with mirroring(source, copies):
        source.put(b"held", source.grant(lasts_s=1000))
        await trio.sleep(3 * TTL_S)
        assert (len(copies.keys()), len(copies.leases)) == (2, 1)
    assert {event.type for event in copies.events} == {Event.PUT}


async def test_other_keys_are_refused_unless_they_are_to_be_kept(source, copies, autojump_clock):
    copies.put(b"other")
    with pytest.raises(InvalidRequest, match="a key that the source lacks: other"):
        await Mirror(source, copies).run()
    async with mirroring(source, copies, keep_other_keys=True):
        assert copies.keys() == {b"other", b"plain", b"held"}


async def test_a_refused_write_ends_the_mirror_with_that_error(source, copies, autojump_clock):
    async def refuse(request):
        raise InvalidRequest(errors.PERMISSION_DENIED, "denied")

    copies.execute_txn = refuse
    with trio.fail_after(TTL_S), pytest.raises(InvalidRequest, match="denied"):
        await Mirror(source, copies).run()


async def test_a_renewal_takes_no_call_at_the_source(source, copies, autojump_clock):
    copies.lease_keep_alive = AsyncMock(side_effect=copies.lease_keep_alive)
    source.lease_time_to_live = AsyncMock(side_effect=source.lease_time_to_live)
    async with mirroring(source, copies):
        await trio.sleep(TTL_S)
    assert 2 <= copies.lease_keep_alive.await_count <= 4
    assert [call.args for call in source.lease_time_to_live.await_args_list[1:]] == [
        (source.pairs[b"held"].lease,)
    ]
