"""A call that times out for lack of a leader says so."""

from contextlib import asynccontextmanager

import pytest
import trio

from clientctl.client import Client
from clientctl.config import ClientLimits
from clientctl.connection.shared_link import SharedLink
from clientctl.connection.unary import attempt
from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from tests.support.nodes.serving import FAST, serving
from tests.support.waiting import until

STALLED_CALLS = {
    "get": lambda client: client.get("k"),
    "health": lambda client: client.health(client.endpoints[0]),
    "leases": lambda client: client.leases(),
    "lease_keep_alive": lambda client: client.lease_keep_alive(1),
    "lease_time_to_live": lambda client: client.lease_time_to_live(1),
    "member_list": lambda client: client.member_list(),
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
            raise Status(*errors.NO_LEADER)
        raise Status(errors.UNAVAILABLE, "Connection refused", errors.NOT_DONE_OUTCOME)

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
