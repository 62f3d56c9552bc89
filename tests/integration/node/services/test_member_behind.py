"""A member that is behind has one timeline, and its clients keep what they have."""

from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import CLUSTER, LEASE, WATCH, dial
from clientctl.leases import renew_once
from clientctl.user import User
from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import single
from raftd.kv.schema.payload_codec import encode_payload
from raftd.node.log_replay import LogReplay
from raftd.services.redirects import NO_CONNECTION, REFUSALS_PER_CALL, Redirector
from raftd.shared import errors
from raftd.shared.metadata import CLIENT_API_VERSION, PROXY_METADATA
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call
from raftd.shared.transport.method import Method
from tests.support.methods import AUTH, KV, MAINTENANCE
from tests.support.nodes.calls import refused
from tests.support.nodes.every_call import CALLS, made
from tests.support.nodes.growing import add, growing
from tests.support.nodes.serving import serving
from tests.support.nodes.sickness import hold_back
from tests.support.nodes.users import error_of, responses_until, with_users
from tests.support.nodes.via import address_of
from tests.support.processes.commands import run, run_python
from tests.support.processes.etcdctl import TIMEOUTS
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.interpreted
OF_GO = {CLIENT_API_VERSION: "3.5"}


@asynccontextmanager
async def leader_and_follower(directory):
    async with serving(directory, 3) as members:
        await members.register_sessions()
        yield await members.leader(), (await members.followers())[0]


async def create_watch(stream, key, **options):
    await stream.send(rpc.WatchRequest(create_request={"key": key, **options}))
    return (await responses_until(stream, lambda sent: sent.created))[0]


async def test_a_members_next_reply_reflects_what_it_has_acknowledged(tmp_path, cheap_hashes):
    async with serving(tmp_path, 3) as members, address_of(members, "behind"):
        slow = members.all[0]
        revision = (await slow.put(b"k", b"v")).header.revision
        assert (await slow.call(MAINTENANCE["Status"], rpc.StatusRequest())).header.revision == revision
        await slow.call(KV["Compact"], rpc.CompactionRequest(revision=revision))
        old = rpc.RangeRequest(key=b"k", revision=revision - 1, serializable=True)
        assert await error_of(slow.call(KV["Range"], old)) == errors.COMPACTED
        await slow.call(AUTH["UserAdd"], auth.AuthUserAddRequest(name="root", password="p"))
        await slow.call(AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="root", role="root"))
        await slow.call(AUTH["AuthEnable"], auth.AuthEnableRequest())
        assert await error_of(slow.get(b"k", serializable=True)) == errors.USER_EMPTY


@pytest.mark.slow
async def test_calls_that_need_the_missing_entries_wait_and_the_others_do_not(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.services.watch.ATTEMPT_S", 0.5)
    async with leader_and_follower(tmp_path) as (leader, slow), slow.channel.stream(WATCH["Watch"]) as stream:
        revisions = []

        async def note(call, *arguments):
            revisions.append((await call(*arguments)).header.revision)

        slow.server.core.writes._timeout_s = BOUND_S
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                await hold_back(slow, leader, patch)
                nursery.start_soon(note, slow.put, b"k", b"v")
                await until(lambda: leader.node.revision == 2)
                nursery.start_soon(note, slow.call, KV["Range"], rpc.RangeRequest(key=b"k"))
                nursery.start_soon(note, slow.call, MAINTENANCE["HashKV"], rpc.HashKVRequest())
                nursery.start_soon(note, create_watch, stream, b"k")
                await until(lambda: any(not read.linearizable for read in slow.node.reads._awaiting_state))
                assert await slow.get(b"k", serializable=True) is None
                assert not revisions
        assert revisions == [2, 2, 2, 2]


@pytest.mark.slow
async def test_a_write_that_would_time_out_is_not_done(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.services.session_writes.FAR_BEHIND_S", 0.0)
    async with leader_and_follower(tmp_path) as (leader, slow):
        await hold_back(slow, leader, monkeypatch)
        code, text, outcome = await refused(slow, KV["Put"], rpc.PutRequest(key=b"k"))
        assert (code, "stands aside" in text, outcome) == (errors.UNAVAILABLE, True, Outcome.NOT_DONE)


@pytest.mark.slow
@pytest.mark.parametrize("catches_up", [True, False])
async def test_a_stopping_member_acknowledges_a_held_write_only_if_it_applies_it(
    tmp_path, monkeypatch, catches_up
):
    monkeypatch.setattr("raftd.lifecycle.client_ports.DRAIN_S", BOUND_S if catches_up else 0.1)
    async with leader_and_follower(tmp_path) as (leader, slow), trio.open_nursery() as nursery:

        async def put():
            if catches_up:
                await slow.put(b"k", b"v")
            else:
                code, _, outcome = await refused(slow, KV["Put"], rpc.PutRequest(key=b"k"))
                assert code == errors.UNAVAILABLE
                assert outcome != Outcome.NOT_DONE

        node, step = slow.node, slow.node.applier.step
        slow.server.core.writes._timeout_s = BOUND_S
        node.applier.step = lambda **options: catches_up and node.is_leaving and step(**options)
        nursery.start_soon(put)
        await until(lambda: leader.node.revision == 2)
        await slow.stop()


@pytest.mark.slow
async def test_hashes_cover_the_acknowledged_writes(tmp_path):
    async with serving(tmp_path, 3) as members, address_of(members, "behind"):
        slow = members.all[0]
        for writer in (slow, await members.leader()):
            for method, request_for in (
                ("Hash", lambda _: rpc.HashRequest()),
                ("HashKV", lambda _: rpc.HashKVRequest()),
                ("HashKV", lambda revision: rpc.HashKVRequest(revision=revision)),
            ):
                revision = (await writer.put(b"k", b"v")).header.revision
                assert (
                    await slow.call(MAINTENANCE[method], request_for(revision))
                ).header.revision == revision


@pytest.mark.slow
async def test_watches_get_each_event_once(tmp_path, monkeypatch):
    async with (
        leader_and_follower(tmp_path) as (leader, slow),
        slow.channel.stream(WATCH["Watch"]) as early,
        slow.channel.stream(WATCH["Watch"]) as resumed,
    ):
        await create_watch(early, b"k")
        with monkeypatch.context() as patch:
            await hold_back(slow, leader, patch)
            await leader.put(b"k", b"1")
            await create_watch(resumed, b"k", start_revision=(await leader.put(b"k", b"2")).header.revision)
        await slow.put(b"k", b"3")
        for stream, values in ((early, [b"1", b"2", b"3"]), (resumed, [b"2", b"3"])):
            sent = await responses_until(
                stream, lambda last: last.events and last.events[-1].kv.value == b"3"
            )
            assert [event.kv.value for response in sent for event in response.events] == values


@pytest.mark.slow
async def test_a_revoked_user_sees_no_later_write(tmp_path, monkeypatch, cheap_hashes):
    async with with_users(tmp_path, "node", 3) as (call, channel, tokens), trio.open_nursery() as nursery:
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()
        ann = {"token": tokens["ann"]}

        async def check_denied(range_end):
            read = slow.call(KV["Range"], rpc.RangeRequest(key=b"a/k", range_end=range_end), metadata=ann)
            assert await error_of(read) == errors.PERMISSION_DENIED_ERROR

        async with slow.channel.stream(WATCH["Watch"], metadata=ann) as watch:
            await create_watch(watch, b"a/k")
            with monkeypatch.context() as patch:
                await hold_back(slow, leader, patch)
                await call("root", auth.AuthUserRevokeRoleRequest(name="ann", role="a"))
                await call("root", rpc.PutRequest(key=b"a/k", value=b"secret"))
                for range_end in (b"", b"a0"):
                    nursery.start_soon(check_denied, range_end)
                await until(lambda: sum(not read.internal for read in slow.node.reads._awaiting_state) == 2)
            assert not any(sent.events for sent in await responses_until(watch, lambda sent: sent.canceled))


@pytest.mark.slow
async def test_a_member_that_lacks_the_token_key_refuses_nobody(tmp_path, monkeypatch, cheap_hashes):
    """The key follows in an entry of its own, which leaves the policy's revision as it is."""
    async with with_users(tmp_path, "node", 3) as (_, channel, tokens), trio.open_nursery() as nursery:
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()
        await until(lambda: slow.node.policy.token_key)
        with monkeypatch.context() as patch:
            await hold_back(slow, leader, patch)
            patch.setattr(slow.node, "policy", replace(slow.node.policy, token_key=b""))
            sign_in = auth.AuthenticateRequest(name="ann", password="of ann")
            nursery.start_soon(slow.call, AUTH["Authenticate"], sign_in)
            nursery.start_soon(partial(slow.get, b"a/k", metadata={"token": tokens["ann"]}))
            await until(lambda: len(slow.node.reads._awaiting_state) >= 2)


@pytest.mark.slow
async def test_a_learner_holds_its_replies_and_sends_the_library_elsewhere(tmp_path, monkeypatch):
    async with growing(tmp_path, 2) as members, trio.open_nursery() as nursery:
        leader, learner = members.all
        await add(leader, learner, is_learner=True)
        members.start(learner)
        await learner.process.is_ready.wait()
        await learner.put(b"k", b"old")
        learner.server.core.writes._timeout_s = BOUND_S
        monkeypatch.setattr("raftd.services.session_writes.FAR_BEHIND_S", BOUND_S)

        async def put():
            assert (await learner.put(b"k", b"new")).header.revision == learner.node.tables.applied_revision

        with monkeypatch.context() as patch:
            await hold_back(learner, leader, patch)
            nursery.start_soon(put)
            await until(lambda: leader.node.revision == 3)
            assert await learner.get(b"k", serializable=True) == b"old"
            async with Client([learner.address, leader.address], timeout=BOUND_S) as client:
                assert (await client.leases()).header.member_id == leader.node.node_id


async def test_a_user_keeps_a_lease_and_signs_in_elsewhere(tmp_path, monkeypatch, cheap_hashes):
    async with with_users(tmp_path, "node", 3) as (call, channel, _):
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()
        lease = (await call("ann", rpc.LeaseGrantRequest(TTL=60))).ID
        await call("ann", rpc.PutRequest(key=b"a/k", lease=lease))
        async with User("ann", "of ann").dialling(dial)(slow.address) as ann:
            await renew_once(ann, lease)
            await hold_back(slow, leader, monkeypatch)
            assert (await renew_once(ann, lease)).TTL > 0
        endpoints = [slow.address, leader.address]
        monkeypatch.setattr("clientctl.user.SIGN_IN_S", BOUND_S)
        slow.server.core.writes._timeout_s = BOUND_S
        async with Client(endpoints, user="ann", password="of ann", timeout=BOUND_S) as client:
            assert (await client.get("a/k")).count == 1


async def test_the_library_moves_to_its_other_endpoints(tmp_path, monkeypatch):
    async with (
        leader_and_follower(tmp_path) as (leader, slow),
        Client([slow.address, leader.address], timeout=BOUND_S) as client,
        client.watch("k") as watch,
    ):
        await hold_back(slow, leader, monkeypatch)
        revision = (await leader.put(b"k", b"v")).header.revision
        assert (await anext(aiter(watch))).kv.mod_revision == revision
        assert (await client.get("k")).count == 1
        assert (await client.lease_time_to_live(7)).header.member_id == leader.node.node_id


@pytest.mark.parametrize(
    "read", [partial(Client.lease_time_to_live, lease_id=7), Client.leases, Client.member_list]
)
async def test_a_read_that_already_waits_moves_too(tmp_path, monkeypatch, read):
    async with (
        leader_and_follower(tmp_path) as (leader, slow),
        Client([slow.address, leader.address], timeout=BOUND_S) as client,
    ):
        set_out_of_rotation = slow.node.set_out_of_rotation
        monkeypatch.setattr(slow.node, "set_out_of_rotation", lambda *_, **__: None)
        monkeypatch.setattr(slow.node, "read", lambda *_: set_out_of_rotation(True, refuses_clients=False))
        assert (await read(client)).header.member_id == leader.node.node_id


async def test_an_operator_is_served_by_the_other_endpoints(tmp_path, monkeypatch):
    async with (
        leader_and_follower(tmp_path) as (leader, slow),
        Client([slow.address, leader.address], timeout=BOUND_S) as client,
    ):
        await hold_back(slow, leader, monkeypatch)
        slow.server.core.writes._timeout_s = BOUND_S
        local = await slow.channel.unary(CLUSTER["MemberList"], rpc.MemberListRequest(), metadata=OF_GO)
        assert local.header.member_id == slow.node.node_id
        (listed,) = [member for member in local.members if slow.node.node_id == member.ID]
        update = partial(client.member_update, listed.ID, listed.peerURLs)
        for call in (client.alarm_list, client.member_list, update):
            assert (await call()).header.member_id == leader.node.node_id


async def test_only_unary_calls_of_go_are_redirected_and_none_of_a_proxy(tmp_path, monkeypatch):
    async with leader_and_follower(tmp_path) as (_, suspect):
        suspect.node.set_out_of_rotation(True, refuses_clients=False)
        monkeypatch.setattr(suspect.node, "set_out_of_rotation", lambda *_, **__: None)
        assert await error_of(suspect.get(b"k", metadata=OF_GO)) == NO_CONNECTION
        assert await suspect.get(b"k", metadata=OF_GO | {PROXY_METADATA: "true"}) is None
        async with suspect.channel.stream(WATCH["Watch"], metadata=OF_GO) as stream:
            assert (await create_watch(stream, b"k")).created


@pytest.mark.parametrize("is_one_call", [True, False], ids=["a call that is retried", "a program that polls"])
async def test_the_attempts_of_one_call_are_told_by_their_deadline(autojump_clock, is_one_call):
    served, put = [], Method.of(KV["Put"], raw=False)
    redirector = Redirector(SimpleNamespace(is_out_of_rotation=True), watch=None)
    start = redirector.guarded(put, lambda attempt, _: served.append(attempt))
    for attempt in range(REFUSALS_PER_CALL + 1):
        call = Call(put, start, tuple(OF_GO.items()), "ipv4:127.0.0.1:1")
        call.deadline = 60 + (0 if is_one_call else trio.current_time())
        with suppress(errors.Status):
            start(attempt, call)
        await trio.sleep(0.03)
    assert served == ([REFUSALS_PER_CALL] if is_one_call else [])


async def test_a_first_write_is_executed_while_another_users_reply_is_held(
    tmp_path, monkeypatch, cheap_hashes
):
    monkeypatch.setattr("raftd.services.session_writes.FAR_BEHIND_S", BOUND_S)
    async with with_users(tmp_path, "node", 3) as (_, channel, tokens), trio.open_nursery() as nursery:
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()
        await until(lambda: slow.node.policy.token_key)
        slow.server.core.writes._timeout_s = BOUND_S
        with monkeypatch.context() as patch:
            await hold_back(slow, leader, patch)
            for revision, token in enumerate(tokens.values(), 2):
                nursery.start_soon(partial(slow.put, b"a/k", b"v", metadata={"token": token}))
                await until(lambda revision=revision: leader.node.revision == revision)
            assert len(nursery.child_tasks) == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Kind.PUT, Kind.AUTH])
async def test_clientctl_is_served_while_its_first_endpoint_replays(tmp_path, kind):
    async with leader_and_follower(tmp_path) as (leader, crashed):
        pending = Entry(1000, crashed.node.term, EntryKind.COMMANDS, encode_payload(0, [single(kind, b"")]))
        crashed.node.replay = LogReplay([pending])
        crashed.server.core.writes._timeout_s = 2 * BOUND_S
        await leader.call(LEASE["LeaseGrant"], rpc.LeaseGrantRequest(ID=1, TTL=600))
        for command in ("put k v", "lease keep-alive --once 1"):
            ended = await run_python(
                "clientctl", f"--endpoints={crashed.address},{leader.address}", *command.split()
            )
            assert ended.status == 0, ended


@pytest.mark.needs("etcdctl")
async def test_etcdctl_is_served_by_the_others_or_else_by_this_member(tmp_path):
    async with serving(tmp_path, 3) as members, address_of(members, "behind") as address:

        async def is_served_there(endpoints, *command):
            ended = await run("etcdctl", "--endpoints", endpoints, *TIMEOUTS, "-w", "json", *command)
            assert ended.status == 0, ended
            return str(members.all[0].node.node_id) in ended.stdout

        for command in [("put", "k", "v"), ("get", "k"), ("lease", "grant", "60"), ("alarm", "list")] * 2:
            assert await is_served_there(address, *command)
            assert not await is_served_there(",".join(it.address for it in members.all), *command)
        assert (await members.leader()).node.revision == 5


@pytest.mark.slow
async def test_every_kind_of_call_is_served(tmp_path):
    async with serving(tmp_path, 3) as members, address_of(members, "behind"):
        for name in CALLS:
            if name != "session":  # only a leader takes its commands
                assert await made(CALLS[name], members.all[0].channel) is None, name


async def test_the_library_comes_back_if_its_other_endpoints_are_down(tmp_path, monkeypatch, cheap_hashes):
    async def watch(client):
        async with client.watch("k", start_revision=1) as events:
            return await anext(aiter(events))

    async with leader_and_follower(tmp_path) as (leader, suspect):
        await leader.put(b"k", b"v")
        await leader.call(AUTH["UserAdd"], auth.AuthUserAddRequest(name="root", password="p"))
        await leader.call(AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="root", role="root"))
        await leader.call(AUTH["AuthEnable"], auth.AuthEnableRequest())
        suspect.node.set_out_of_rotation(True, refuses_clients=False)
        monkeypatch.setattr(suspect.node, "set_out_of_rotation", lambda *_, **__: None)
        endpoints = [suspect.address, f"unix://{tmp_path}/down"]
        for call in (
            watch,
            lambda client: client.get("k"),
            lambda client: client.lease_time_to_live(7),
            lambda client: client.member_list(),
            lambda client: client.status(suspect.address),
        ):
            async with Client(endpoints, user="root", password="p", timeout=BOUND_S) as client:
                assert await call(client) is not None
