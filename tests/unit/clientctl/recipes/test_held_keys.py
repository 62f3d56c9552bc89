"""When held keys are checked and what that costs, under Trio's autojump clock."""

from types import SimpleNamespace

import pytest
import trio

from clientctl.config import TXN_OPERATIONS, LeaseLimits
from clientctl.errors import InvalidRequest, LeaseLost, NotDone
from clientctl.handles.failures import cluster_failures
from clientctl.recipes.held_keys import HeldKey, HeldKeys
from clientctl.recipes.outages import Outages
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import is_held
from raftd.shared.pb.rpc_pb2 import TxnResponse

TTL_S = 12


class Holders:
    """A server, and a client whose holders note when they lose their keys."""

    def __init__(self, nursery):
        self.keys, self.lost_at, self.calls = {}, {}, 0
        self.released = set()
        self.refusal = lambda request: None
        self._nursery = nursery
        outages = Outages(lambda: True, LeaseLimits(), cluster_failures())
        self._held = HeldKeys(self._transact, lambda: nursery, outages)

    def start(self, key, seconds=1000):
        self.keys[key] = 1
        self._nursery.start_soon(self._hold, key, seconds)

    async def _hold(self, key, seconds):
        lease = SimpleNamespace(ttl=TTL_S, has_ended=False)
        try:
            with self._held.guard(HeldKey(is_held(key, 1), lease, lambda: key in self.released)):
                await trio.sleep(seconds)
        except LeaseLost:
            self.lost_at[key] = trio.current_time()

    async def _transact(self, request):
        self.calls += 1
        await trio.lowlevel.checkpoint()
        if error := self.refusal(request):
            raise error
        reply = TxnResponse(succeeded=all(self.keys.get(it.key) == 1 for it in request.compare))
        for key in () if reply else (it.request_range.key for it in request.failure):
            found = [{"key": key, "create_revision": self.keys[key]}] if key in self.keys else []
            reply.responses.add(response_range={"kvs": found})
        return reply


@pytest.fixture
def holders(nursery):
    return Holders(nursery)


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("after_s", [0.01, 1.6, 3.01, 4.6, 100])
async def test_only_the_deleted_key_is_lost_within_a_third_of_the_ttl(
    autojump_clock, holders, after_s, is_recreated
):
    holders.start(b"other")
    await trio.sleep(0.7)
    holders.start(b"key")
    await trio.sleep(after_s)
    del holders.keys[b"key"]
    holders.keys |= {b"key": 2} if is_recreated else {}
    await trio.sleep(TTL_S / 3)
    assert list(holders.lost_at) == [b"key"]


async def test_a_hold_after_a_pause_is_checked_too(autojump_clock, holders):
    holders.start(b"first", 1)
    await trio.sleep(TTL_S)
    holders.start(b"key")
    del holders.keys[b"key"]
    await trio.sleep(TTL_S)
    assert list(holders.lost_at) == [b"key"]


async def test_a_release_that_overtakes_a_check_is_no_loss(autojump_clock, holders):
    def release(_request):
        holders.released.add(b"key")
        holders.keys.clear()

    holders.refusal = release
    holders.start(b"key")
    await trio.sleep(TTL_S)
    assert (holders.lost_at, holders.calls) == ({}, 1)


async def test_short_holds_cost_no_call(autojump_clock, holders):
    for number in range(100):
        holders.start(b"%d" % number, TTL_S / 10)
        await trio.sleep(0.37)
    assert holders.calls == 0


async def test_many_holders_share_their_calls(autojump_clock, holders):
    for number in range(10 * TXN_OPERATIONS):
        holders.start(b"%d" % number)
    await trio.sleep(TTL_S / 3)
    assert holders.calls == 10


async def test_a_key_that_may_not_be_read_is_logged_and_hides_no_other(autojump_clock, holders, caplog):
    def refusal(request):
        is_refused = len(request.compare) > 2 or any(it.key == b"0" for it in request.compare)
        return InvalidRequest(*errors.PERMISSION_DENIED_ERROR) if is_refused else None

    holders.refusal = refusal
    for number in range(9):
        holders.start(b"%d" % number)
    holders.keys.clear()
    await trio.sleep(TTL_S)
    assert sorted(holders.lost_at) == [b"%d" % number for number in range(1, 9)]
    assert caplog.messages == [f"a lock holder cannot read its key: {errors.PERMISSION_DENIED_ERROR.text}"]


async def test_an_outage_loses_no_key_and_its_retries_end_with_the_last_holder(autojump_clock, holders):
    holders.refusal = lambda request: NotDone(*errors.TIMEOUT)
    holders.start(b"key", TTL_S)
    await trio.sleep(TTL_S + 1)
    calls = holders.calls
    await trio.sleep(TTL_S)
    assert (holders.lost_at, holders.calls) == ({}, calls)
