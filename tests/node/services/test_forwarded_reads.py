"""A member that lags serves its clients from the leader's state, with the usual guarantees."""

from dataclasses import replace

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import WATCH, dial
from clientctl.leases import renew_once
from clientctl.requests import range_request, txn_request
from clientctl.user import User
from raftd.services.forwarded_reads import answers
from raftd.shared import errors
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import election_pb2, lock_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.peer_pb2 import ReadRequest
from raftd.shared.transport.client.channel import connect
from tests.support.methods import AUTH, ELECTION, KV, LOCK, MAINTENANCE
from tests.support.nodes.calls import grant, keep_alive, refused, time_to_live
from tests.support.nodes.serving import serving
from tests.support.nodes.sickness import hold_back
from tests.support.nodes.users import error_of, responses_until, with_users
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.slow


async def values_until(stream, last):
    responses = await responses_until(stream, lambda sent: sent.events and sent.events[-1].kv.value == last)
    return [(event.prev_kv.value, event.kv.value) for sent in responses for event in sent.events]


async def create_watch(stream, key, **options):
    await stream.send(rpc.WatchRequest(create_request={"key": key, "prev_kv": True, **options}))
    return (await responses_until(stream, lambda sent: sent.created))[0]


async def test_all_kinds_of_reads_see_the_latest_writes(tmp_path, monkeypatch):
    async with serving(tmp_path, 3) as members:
        leader, (slow, _) = await members.leader(), await members.followers()
        await hold_back(slow, leader, monkeypatch)
        lease = (await grant(slow)).ID
        await leader.call(KV["Put"], rpc.PutRequest(key=b"k", value=b"v", lease=lease))
        assert await slow.get(b"k") == b"v"
        listed = await slow.call(KV["Range"], range_request("k", prefix=True))
        assert (listed.count, listed.header.member_id) == (1, slow.node.node_id)
        txn = await slow.call(KV["Txn"], txn_request([], [range_request("k")]))
        assert txn.responses[0].response_range.count == 1
        assert (await time_to_live(slow, lease, keys=True)).keys == [b"k"]
        assert (await keep_alive(slow, lease))[0].TTL > 0
        future = await refused(slow, KV["Range"], rpc.RangeRequest(key=b"k", revision=99))
        assert future[0] == errors.OUT_OF_RANGE
        async with Client([slow.address], timeout=BOUND_S) as client:
            assert (await client.get("k")).kvs[0].value == b"v"
        assert slow.node.tables.applied_revision == 1


async def test_only_a_connection_that_has_seen_a_revision_is_held_to_it(tmp_path, monkeypatch):
    async with serving(tmp_path, 3) as members:
        leader, (slow, _) = await members.leader(), await members.followers()
        await hold_back(slow, leader, monkeypatch)
        # A serializable read would otherwise wait for all that the member knows to be committed.
        real = type(slow.node.applier).is_stalled.fget
        stalled = property(lambda applier: applier is slow.node.applier or real(applier))
        monkeypatch.setattr(type(slow.node.applier), "is_stalled", stalled)
        await leader.put(b"k", b"v")
        for method, request in (
            (KV["Range"], range_request("k")),
            (KV["Range"], range_request("k", prefix=True)),
            (KV["Put"], rpc.PutRequest(key=b"k")),
            (LOCK["Lock"], lock_pb2.LockRequest(name=b"lock")),
            (LOCK["Unlock"], lock_pb2.UnlockRequest(key=b"absent")),
            (ELECTION["Campaign"], election_pb2.CampaignRequest(name=b"election")),
            (ELECTION["Leader"], election_pb2.LeaderRequest(name=b"election")),
        ):
            async with connect(slow.address, isolated=True) as channel:
                seen = await channel.unary(method, request, timeout=BOUND_S)
                for end in (b"", b"z"):
                    stale = rpc.RangeRequest(key=b"k", range_end=end, serializable=True)
                    reply = await channel.unary(KV["Range"], stale, timeout=BOUND_S)
                    assert reply.header.revision >= seen.header.revision > 1
        await slow.call(AUTH["RoleAdd"], auth.AuthRoleAddRequest(name="written by the node itself"))
        assert await slow.get(b"k", serializable=True) is None


async def test_watches_get_each_event_once(tmp_path):
    async with serving(tmp_path, 3) as members:
        leader, (slow, _) = await members.leader(), await members.followers()
        async with slow.channel.stream(WATCH["Watch"]) as early, slow.channel.stream(WATCH["Watch"]) as late:
            await create_watch(early, b"k")
            with pytest.MonkeyPatch.context() as patch:
                await hold_back(slow, leader, patch)
                revision = (await leader.put(b"k", b"1")).header.revision
                assert (await create_watch(late, b"k")).header.revision == revision
                await leader.put(b"k", b"2")
                revision = (await leader.put(b"other", b"")).header.revision
                assert await values_until(early, b"2") == [(b"", b"1"), (b"1", b"2")]
                assert await values_until(late, b"2") == [(b"1", b"2")]
                await late.send(rpc.WatchRequest(progress_request={}))
                assert (await responses_until(late, bool))[0].header.revision == revision
            await until(lambda: not slow.node.health.is_behind)
            await leader.put(b"k", b"3")
            for stream in (early, late):
                assert await values_until(stream, b"3") == [(b"2", b"3")]


async def test_the_leaders_permissions_apply(tmp_path, monkeypatch, cheap_hashes):
    async with with_users(tmp_path, "node", 3) as (call, channel, _):
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()
        await until(lambda: slow.node.policy.token_key)
        await hold_back(slow, leader, monkeypatch)
        lease = (await call("root", rpc.LeaseGrantRequest(TTL=600))).ID
        signed_in = User("ann", "of ann").dialling(dial)(slow.address)
        async with signed_in as ann, ann.stream(WATCH["Watch"]) as watch:
            await create_watch(watch, b"a/k")
            await call("root", rpc.PutRequest(key=b"a/k", value=b"public", lease=lease))
            await values_until(watch, b"public")
            assert (await ann.unary(KV["Range"], range_request("a/k"))).count == 1
            assert (await renew_once(ann, lease)).TTL > 0

            await call("root", auth.AuthUserRevokeRoleRequest(name="ann", role="a"))
            await call("root", rpc.PutRequest(key=b"a/k", value=b"secret", lease=lease))
            for request in (range_request("a/k"), range_request("a/", prefix=True)):
                assert await error_of(ann.unary(KV["Range"], request)) == errors.PERMISSION_DENIED_ERROR
            assert await error_of(renew_once(ann, lease)) == errors.PERMISSION_DENIED_ERROR
            events = ReadRequest(
                kind=ReadRequest.EVENTS, policy_revision=slow.node.policy.revision, has_users=True
            )
            assert (await error_of(answers.answer_read(leader.node, events, 1)))[
                0
            ] == errors.FAILED_PRECONDITION
            monkeypatch.delattr(slow.node.applier, "step")
            assert not any(sent.events for sent in await responses_until(watch, lambda sent: sent.canceled))


async def test_a_member_answers_only_with_the_state_that_the_read_needs(tmp_path):
    """A deposed leader may lack what its successor has committed."""
    async with serving(tmp_path, 1) as members, trio.open_nursery() as nursery:
        only, replies = await members.leader(), []
        await only.put(b"k", b"old")
        request = ReadRequest(
            kind=ReadRequest.GETS, arguments=[b"k"], min_applied_index=only.node.last_index + 1
        )

        async def ask():
            replies.append(await answers.answer_read(only.node, request, 1))

        nursery.start_soon(ask)
        await until(lambda: only.node.reads.waiting)
        await only.put(b"k", b"new")
    assert b"new" in replies[0]


@pytest.mark.parametrize("kind", ["Hash", "HashKV", "HashKV of the revision"])
async def test_hashes_wait_for_the_acknowledged_writes(tmp_path, kind):
    async with serving(tmp_path, 3) as members, trio.open_nursery() as nursery:
        leader, (slow, _) = await members.leader(), await members.followers()

        async def check_hash(revision):
            named = revision if kind.endswith("revision") else 0
            request = rpc.HashRequest() if kind == "Hash" else rpc.HashKVRequest(revision=named)
            assert (await slow.call(MAINTENANCE[kind.split()[0]], request)).header.revision == revision

        await slow.flush_tables()
        with pytest.MonkeyPatch.context() as patch:
            await hold_back(slow, leader, patch)
            nursery.start_soon(check_hash, (await slow.put(b"k", b"v")).header.revision)
            await until(lambda: any(read.forward is None for read in slow.node.reads.waiting))


@pytest.mark.parametrize("has_token", [False, True])
async def test_a_member_that_lacks_the_token_key_refuses_nobody(tmp_path, cheap_hashes, has_token):
    """The key follows in an entry of its own, which leaves the policy's revision as it is."""
    async with with_users(tmp_path, "node", 3) as (_, channel, tokens), trio.open_nursery() as nursery:
        leader, (_, slow) = await channel.members.leader(), await channel.members.followers()

        async def call():
            if has_token:
                await slow.channel.unary(KV["Range"], range_request("a/k"), metadata={"token": tokens["ann"]})
            else:
                await slow.call(AUTH["Authenticate"], auth.AuthenticateRequest(name="ann", password="of ann"))

        await until(lambda: slow.node.policy.token_key)
        with pytest.MonkeyPatch.context() as patch:
            await hold_back(slow, leader, patch)
            patch.setattr(slow.node, "policy", replace(slow.node.policy, token_key=b""))
            nursery.start_soon(call)
            await until(lambda: any(read.forward is None for read in slow.node.reads.waiting))
