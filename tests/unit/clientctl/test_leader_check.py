"""A call leaves a member without a leader. If no member has one, its error says so."""

from contextlib import asynccontextmanager
from functools import partial
from itertools import permutations

import pytest
import trio

from clientctl.client import Client
from clientctl.config import ClientLimits
from clientctl.connection.shared_link import SharedLink
from clientctl.connection.unary import attempt
from clientctl.errors import NotDone
from clientctl.requests import range_request
from clientctl.user import AUTH
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.auth_pb2 import AuthRoleAddRequest
from tests.support.nodes.serving import FAST, serving
from tests.support.nodes.users import with_users
from tests.support.waiting import BOUND_S, until

STALLED_CALLS = {
    "get": lambda client: client.get("k"),
    "health": lambda client: client.health(client.endpoints[0]),
    "leases": lambda client: client.leases(),
    "lease_keep_alive": lambda client: client.lease_keep_alive(1),
    "lease_time_to_live": lambda client: client.lease_time_to_live(1),
    "member_list": lambda client: client.member_list(),
}
OTHER_CALLS = {
    "put": lambda client: client.put("k", "v"),
    "txn": lambda client: client.txn([], [range_request("k")]),
    "get_dict": lambda client: client.get_dict("k"),
    "watch": lambda client: client.watch("k").__aenter__(),
    "alarm_list": lambda client: client.alarm_list(),
    "call_once": lambda client: client.call_once(AUTH["RoleAdd"], AuthRoleAddRequest(name="new")),
}


@pytest.mark.parametrize("count", [1, 3], ids=["the survivor", "all nodes"])
@pytest.mark.slow
async def test_a_stalled_call_says_that_there_is_no_leader(tmp_path, count):
    """A node holds a read until its deadline, so its own error comes too late. The client shares the nodes'
    event loop, where a busy machine cannot delay their answer about the leader."""
    async with serving(tmp_path, 3, **FAST) as members:
        survivor, *others = members.all
        for other in others:
            await other.stop()
        await until(lambda: survivor.node.soft_state.leader is None)
        endpoints = [member.address for member in members.all[:count]]

        async def check(name):
            async with Client(endpoints, timeout=0.7) as client:
                with pytest.raises(NotDone) as raised:
                    await STALLED_CALLS[name](client)
            assert "no leader" in raised.value.text, name

        for name in STALLED_CALLS:
            await check(name)


@pytest.mark.parametrize("timeout_s", [0.011, 0.1, 0.7, 5])
async def test_a_refusal_for_lack_of_a_leader_is_not_hidden_by_endpoints_that_are_down(
    autojump_clock, timeout_s
):
    """Whichever endpoint has its turn at the deadline."""

    @asynccontextmanager
    async def dial(address):
        yield address

    async def call(address, remaining_s):
        await trio.sleep(0.01)
        if address == "n1:1":
            raise errors.NO_LEADER.status()
        raise Status(errors.UNAVAILABLE, "Connection refused", Outcome.NOT_DONE)

    limits = ClientLimits()
    link = SharedLink(["n1:1", "n2:1", "n3:1"], dial, limits)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        with pytest.raises(NotDone) as raised:
            await attempt(
                link, limits, call, trio.current_time() + timeout_s, is_read=True, checks_leader=False
            )
        nursery.cancel_scope.cancel()
    assert raised.value.text.endswith("n1:1: etcdserver: no leader")


async def test_a_member_that_replays_its_log_does_not_use_up_the_dial_timeout(autojump_clock):
    """It ends streams every second, so that their clients may try other endpoints."""

    @asynccontextmanager
    async def dial(address):
        yield address

    async def call(address, remaining_s):
        await trio.sleep(1)
        if trio.current_time() < replayed_at:
            raise errors.TIMEOUT_APPLIED_INDEX.not_done()
        return "served"

    limits, replayed_at = ClientLimits(), trio.current_time() + 8
    link = SharedLink(["n1:1"], dial, limits, dial_timeout_s=2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        result = await attempt(link, limits, call, replayed_at + 10, is_read=True, checks_leader=False)
        nursery.cancel_scope.cancel()
    assert result == "served"


@pytest.mark.slow
async def test_a_write_says_that_there_is_no_leader_whichever_endpoint_was_tried_last(tmp_path):
    async with serving(tmp_path, 3, **FAST) as members:
        survivor, *others = members.all
        for other in others:
            await other.stop()
        await until(lambda: survivor.node.soft_state.leader is None)
        for order in permutations(member.address for member in members.all):
            async with Client(order, timeout=0.3) as client:
                with pytest.raises(NotDone, match="no leader"):
                    await client.put("k", "v")


@pytest.mark.slow
@pytest.mark.parametrize("user", ["", "root"])
async def test_no_call_stays_with_a_member_that_is_cut_off(tmp_path, user):
    async with with_users(tmp_path, "node", 3, **FAST) if user else serving(tmp_path, 3, **FAST) as started:
        members = started[1].members if user else started
        cut_off, *_ = await members.followers()
        cut_off.node.raft.step = lambda sender, message: None
        await until(lambda: cut_off.node.soft_state.leader is None)
        endpoints = [cut_off.address, *(member.address for member in members.all if member is not cut_off)]

        async def check(name, call):
            async with Client(endpoints, timeout=BOUND_S, user=user, password=f"of {user}") as client:
                assert await call(client) is not False, name

        async with trio.open_nursery() as tasks:
            for name, call in (STALLED_CALLS | OTHER_CALLS).items():
                if name != "health":  # it asks about that very member
                    tasks.start_soon(check, name, call)
            tasks.start_soon(check, "snapshot", partial(has_current_snapshot, tmp_path / "snapshot"))


async def has_current_snapshot(path, client):
    await client.put("after the cut", "")
    return await client.save_snapshot(path) is None and b"after the cut" in path.read_bytes()
