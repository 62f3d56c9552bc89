"""With --root-password, no client is ever served without authentication."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from clientctl import Client
from raftd.lifecycle.root_password import enable_authentication
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.pb import auth_pb2
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

AUTH = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name


async def assert_protected(member, password):
    with pytest.raises(Status, match="user name is empty"):
        await member.get(b"key", serializable=True)  # waits for the port, and needs no leader
    async with Client(member.address, user="root", password=password, timeout=BOUND_S) as client:
        await client.put("key", "value")


async def test_the_first_call_to_each_initial_member_needs_the_password(tmp_path):
    async with serving(tmp_path, 3, started=3, root_password="secret") as members:
        await until(lambda: all(hasattr(member, "channel") for member in members.all))
        async with trio.open_nursery() as callers:
            for member in members.all:
                callers.start_soon(assert_protected, member, "secret")


@pytest.mark.parametrize("root", [{"password": "anybody's"}, {"options": {"no_password": True}}])
async def test_it_protects_existing_data_but_never_replaces_a_password_in_force(tmp_path, root):
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await member.call(AUTH["UserAdd"], auth_pb2.AuthUserAddRequest(name="root", **root))
        for password in "first", "second":
            await member.flush_tables()
            await member.stop()
            member.configuration = replace(member.configuration, root_password=password)
            members.start(member)
            await member.process.is_ready.wait()
            await assert_protected(member, "first")


async def test_no_attempt_spends_its_deadline_on_hashing(autojump_clock):
    requests = []

    async def time_out(method, request, deadline):
        requests.append(request)
        if len(requests) == 2:
            attempts.cancel()
        raise Status(UNAVAILABLE, "timed out")

    with trio.CancelScope() as attempts:
        await enable_authentication(
            SimpleNamespace(policy=SimpleNamespace(enabled=False)), time_out, "secret"
        )
    assert requests[0].hashedPassword == requests[1].hashedPassword != ""


async def test_without_a_quorum_the_port_stays_closed_and_the_node_can_be_stopped(tmp_path):
    async with serving(tmp_path, 2) as members:
        for member in [await members.leader(), *await members.followers()]:
            await member.stop()
        member.configuration = replace(member.configuration, root_password="secret")
        members.start(member)
        await until(lambda: "ready" in member.process.told)
        with pytest.raises(Status, match="refused"):
            await member.channel.connect()
        await member.stop()
        assert member.status == 0
