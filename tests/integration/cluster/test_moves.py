"""The library's moves between servers end no write, and lead it back to the leader."""

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import MAINTENANCE, dial
from raftd.core.messages import AppendEntries
from raftd.kv.limits import LIMITS
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.rpc_pb2 import MoveLeaderRequest
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("link", "size_bytes"), [("_session_link", 1), ("_side_link", REQUEST_BYTES_MAX)])
async def test_a_write_keeps_its_reply_when_the_client_moves(tmp_path, link, size_bytes):
    old_value = bytes(LIMITS.max_kept_result_bytes + 1)
    async with serving(tmp_path, 3, max_request_bytes=2 * REQUEST_BYTES_MAX) as members:
        leader, (other, _) = await members.leader(), await members.followers()
        await members.register_sessions()
        async with Client([leader.address, other.address], timeout=BOUND_S) as client:
            await client.put("k", old_value)
            leader.kept_back.add(AppendEntries)

            async def move(last_index):
                await until(lambda: leader.node.last_index > last_index)
                getattr(client, link).move_to(other.address)
                await getattr(client, link).get()
                leader.kept_back.clear()
                leader.node.on_stream_restored(other.node.node_id)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(move, leader.node.last_index)
                assert (await client.put("k", bytes(size_bytes), prev_kv=True)).prev_kv.value == old_value


async def test_a_detour_ends_once_the_leaders_address_leads_to_the_leader(tmp_path, monkeypatch):
    monkeypatch.setattr("clientctl.connection.detour.RETURN_CHECK_S", 0.02)
    async with serving(tmp_path, 3) as members:
        leader, (follower, other) = await members.leader(), await members.followers()
        misrouted = {leader.address: other.address}

        async def is_written_at(member):
            return (await client.put("k", "v")).header.member_id == member.node.node_id

        async with Client(
            [follower.address], dial=lambda address: dial(misrouted.get(address, address)), timeout=BOUND_S
        ) as client:
            assert await is_written_at(follower)
            misrouted.clear()
            await until(lambda: is_written_at(leader))


async def test_a_detour_ends_once_a_member_within_reach_leads(tmp_path, monkeypatch):
    monkeypatch.setattr("clientctl.connection.detour.RETURN_CHECK_S", 0.02)
    async with serving(tmp_path, 3) as members:
        leader, (follower, successor) = await members.leader(), await members.followers()
        misrouted = {leader.address: successor.address}  # as after a replacement on the same machine

        async def is_written_at(member):
            return (await client.put("k", "v")).header.member_id == member.node.node_id

        async with Client(
            [follower.address], dial=lambda address: dial(misrouted.get(address, address)), timeout=BOUND_S
        ) as client:
            assert await is_written_at(follower)
            await leader.call(MAINTENANCE["MoveLeader"], MoveLeaderRequest(targetID=successor.node.node_id))
            await until(lambda: is_written_at(successor))


async def test_detours_that_have_served_do_not_add_up_to_a_backoff(tmp_path, monkeypatch):
    """Behind a balancer, a probe may reach the leader, and the next connection a follower again."""
    monkeypatch.setattr("clientctl.connection.detour.RETURN_CHECK_S", 0.02)
    backoffs_s = []

    async def successful_probe(*_):
        backoffs_s.append(client._session_link._selector._backoff_s)

    monkeypatch.setattr("clientctl.connection.detour.probe_path", successful_probe)
    async with serving(tmp_path, 2) as members:
        (follower,) = await members.followers()
        async with Client(
            [follower.address], dial=lambda _: dial(follower.address), timeout=BOUND_S
        ) as client:
            with trio.fail_after(BOUND_S):
                while len(backoffs_s) < 6:
                    await client.put("k", "v")
    assert min(backoffs_s[3:]) <= backoffs_s[0]
