"""Users, roles and permissions: nodes and proxies answer as etcd does, and a change ends what it forbids."""

import math
from contextlib import suppress

import pytest
import trio

from clientctl import Client
from clientctl.errors import InvalidRequest, OutcomeUnknown
from raftd.kv.auth.token_renewals import TOKEN_S
from raftd.services.auth.authentication import NEEDS
from raftd.serving.frontend.watch_rules import PERMISSION_DENIED_REASON, refusal_text
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import election_pb2 as election
from raftd.shared.pb import health_pb2, lock_pb2, session_pb2, table_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.method import path_of
from tests.integration.auth.authentication import ANSWERS, answers
from tests.integration.auth.differential import compare
from tests.support.methods import WATCH
from tests.support.nodes.users import error_of, responses_until, with_users
from tests.support.nodes.via import BEHIND, a_server
from tests.support.processes.real_etcd import NEEDS_ETCD, start_etcd, until_it_serves
from tests.support.processes.tools import STEPS, run
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.usefixtures("no_pause_after_failure")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_every_answer_matches_etcd(tmp_path, via):
    recorded = ANSWERS.read_text().splitlines()
    async with a_server(tmp_path, via) as (address, _):
        given = [line async for line in answers(address)]
    assert given == recorded


def test_every_method_declares_its_required_permission():
    modules = (rpc, auth, lock_pb2, election, session_pb2, table_pb2, health_pb2)
    services = [service for module in modules for service in module.DESCRIPTOR.services_by_name.values()]
    paths = {path_of(method) for service in services for method in service.methods}
    assert paths <= set(NEEDS)


@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_a_lost_role_ends_watches(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        create = rpc.WatchCreateRequest(key=b"a/", range_end=b"a0")
        async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
            await stream.send(rpc.WatchRequest(create_request=create))
            await responses_until(stream, lambda response: response.created)
            await call("ann", rpc.PutRequest(key=b"a/1", value=b"seen"))
            told = await responses_until(stream, lambda response: response.events)
            assert told[-1].events[0].kv.value == b"seen"
            await call("root", auth.AuthUserRevokeRoleRequest(name="ann", role="a"))
            (*_, last) = await responses_until(stream, lambda response: response.canceled)
            assert last.cancel_reason == PERMISSION_DENIED_REASON
            await stream.send(rpc.WatchRequest(create_request=create))
            (first,) = await responses_until(stream, lambda response: response.canceled)
            assert (first.created, first.watch_id, first.cancel_reason) == (
                True,
                -1,
                PERMISSION_DENIED_REASON,
            )


@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_a_password_change_ends_streams(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
            await stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/")))
            await responses_until(stream, lambda response: response.created)
            await call("root", auth.AuthUserChangePasswordRequest(name="ann", password="new"))
            with pytest.raises(Status, match="make the call again"):
                await responses_until(stream, lambda response: False)
        assert await error_of(call("ann", rpc.RangeRequest(key=b"a/"))) == errors.INVALID_AUTH_TOKEN
        async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
            await stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/")))
            (refused,) = await responses_until(stream, lambda response: response.canceled)
            assert refused.cancel_reason == refusal_text(errors.INVALID_AUTH_TOKEN.status())


@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_the_library_signs_in_again_when_a_token_is_old(tmp_path, via):
    async with with_users(tmp_path, via) as (_, channel, _):
        async with Client([channel.address], user="ann", password="of ann", timeout=BOUND_S) as client:
            await client.put("a/1", "v")
            async with client.watch("a/", prefix=True) as events:
                for number in range(3):
                    await client.put("a/2", f"{number}")
                    with trio.fail_after(BOUND_S):
                        event = await anext(events)
                    assert event.kv.value == b"%d" % number
                    channel.node.advance_cluster_time(2 * TOKEN_S * 1000)
                    assert (await client.get("a/1")).kvs[0].value == b"v"
            with pytest.raises(InvalidRequest, match="permission denied"):
                await client.put("b", "v")
        async with Client([channel.address], user="ann", password="wrong", timeout=math.inf) as client:
            for write in (False, True):
                with pytest.raises(InvalidRequest, match="authentication failed"), trio.fail_after(BOUND_S):
                    await (client.put("a/1", "v") if write else client.get("a/1"))


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_a_running_client_signs_in_again_when_its_token_ends(tmp_path, via):
    """By another password, which may be the same, and when authentication is enabled under it."""
    async with with_users(tmp_path, via) as (call, channel, _):
        async with (
            Client([channel.address], user="ann", password="of ann", timeout=BOUND_S) as client,
            client.watch("a/", prefix=True) as events,
            client.lock("a/lock", ttl=5),
        ):

            async def works(value):
                await client.put("a/1", value)
                assert (await client.get("a/1")).kvs[0].value == value
                with trio.fail_after(BOUND_S):
                    while (await anext(events)).kv.value != value:
                        pass

            await works(b"before")
            await call("root", auth.AuthUserChangePasswordRequest(name="ann", password="of ann"))
            await works(b"after")
            await call("root", auth.AuthDisableRequest())
            await works(b"disabled")
        async with Client([channel.address], user="ann", password="of ann", timeout=BOUND_S) as client:
            await client.put("a/1", "without a token")
            async with client.watch("a/", prefix=True) as events:
                await call("", auth.AuthEnableRequest())
                with suppress(OutcomeUnknown):  # the session was nobody's
                    await client.put("a/1", "first")
                await works(b"enabled")


@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_locks_and_elections_need_their_keys(tmp_path, via):
    async with with_users(tmp_path, via) as (_, channel, tokens):
        lock = lock_pb2.DESCRIPTOR.services_by_name["Lock"].methods_by_name["Lock"]
        campaign = election.DESCRIPTOR.services_by_name["Election"].methods_by_name["Campaign"]
        for method, request in ((lock, lock_pb2.LockRequest), (campaign, election.CampaignRequest)):
            metadata = {"token": tokens["ann"]}
            own = request(name=b"a/" + method.name.encode())
            await channel.unary(method, own, metadata=metadata, timeout=BOUND_S)
            for name, its, error in (
                (b"b", metadata, errors.PERMISSION_DENIED_ERROR),
                (b"a/c", None, errors.USER_EMPTY),
            ):
                with pytest.raises(Status) as refused:
                    await channel.unary(method, request(name=name), metadata=its, timeout=BOUND_S)
                assert (refused.value.code, refused.value.text) == error


@pytest.mark.needs("etcd")
async def test_random_calls_by_random_users_are_answered_as_by_an_etcd(tmp_path):
    counts = await compare(tmp_path, seed=3, operations=2000)
    for answer in ("PutRequest", "RangeRequest", "TxnRequest", "etcdserver: permission denied"):
        assert counts[answer] > 30, counts


@NEEDS_ETCD
@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
async def test_etcdctl_gets_the_same_results_as_from_etcd(tmp_path, via):
    (tmp_path / "etcd").mkdir()
    process, theirs = start_etcd(tmp_path / "etcd")
    try:
        await until_it_serves(theirs)
        async with a_server(tmp_path / "raftd", via) as (ours, _):
            for step in STEPS:
                at_etcd = await run("etcdctl", theirs, *words(step))
                assert await run("etcdctl", ours, *words(step)) == at_etcd, step
    finally:
        process.kill()
        process.wait()


def words(step):
    return [word.strip('"') for word in step.split()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "read", "write"),
    [
        (["a/1"], "yes", "yes"),
        (["a/", "--prefix"], "yes", "yes"),
        (["b"], "yes", "no"),
        (["a/", "b0"], "yes", "no"),
        (["a", "--from-key"], "no", "no"),
    ],
)
async def test_the_command_line_says_what_a_user_may_do(tmp_path, keys, read, write):
    async with with_users(tmp_path, "node") as (call, channel, _):
        permission = auth.Permission(permType=auth.Permission.READ, key=b"a0", range_end=b"c")
        await call("root", auth.AuthRoleGrantPermissionRequest(name="a", perm=permission))
        may = ["user", "may", "ann", *keys, "--user", "root:of root"]
        of_role = ["role a:", "\treadwrite [a/, a0) (prefix a/)", "\tread [a0, c)"]
        told = [f"read: {read}", f"write: {write}", *of_role]
        assert await run("clientctl", channel.address, *may) == (0, told)
        may[2] = "root"
        told = ["read: yes", "write: yes", "role root: everything"]
        assert await run("clientctl", channel.address, *may) == (0, told)
