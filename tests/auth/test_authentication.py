"""Users, roles and permissions: nodes and proxies answer as etcd does, and a change ends what it forbids."""

import math
import os
import re
import sys
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from clientctl import Client
from clientctl.errors import InvalidRequest, OutcomeUnknown
from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.services.auth import passwords
from raftd.services.auth.authentication import NEEDS
from raftd.services.auth.tokens import TOKEN_S
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.watch_rules import PERMISSION_DENIED_REASON, refusal_text
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import election_pb2 as election
from raftd.shared.pb import health_pb2, lock_pb2, session_pb2, table_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.process.daemon import Daemon
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.service import path_of
from tests.auth.authentication import ANSWERS, METHODS, answers
from tests.auth.differential import compare
from tests.clientctl.at_etcd.real_etcd import NEEDS_ETCD, start_etcd, until_it_serves
from tests.clientctl.at_etcd.test_etcd_auth import STEPS
from tests.node.serving import BOUND_S, serving

WATCH = rpc.DESCRIPTOR.services_by_name["Watch"].methods_by_name["Watch"]
OF_ONE_CLUSTER = re.compile(r"[0-9a-f]{8,16}|^\||^\+--|http://|^{|Revision|RaftTerm")
"""Addresses, revisions, the IDs of members and leases, and tables that are as wide as these."""


@pytest.fixture(autouse=True)
def no_pause_after_failure(monkeypatch):
    monkeypatch.setattr(passwords, "PAUSE_AFTER_FAILURE_S", 0.0)


@asynccontextmanager
async def a_server(directory, via, *more):
    """The address of one node, or of a proxy before it with `more` flags, and the node."""
    async with serving(directory, 1) as members, address_of(members, via, *more) as address:
        yield address, members.all[0].node


@asynccontextmanager
async def address_of(members, via, *more):
    """The address of the first member, or of a proxy before all with `more` flags."""
    if via == "node":
        yield members.all[0].address
        return
    endpoints = ",".join(member.address for member in members.all)
    flags = ["--endpoints", endpoints, "--listen-addr", "127.0.0.1:0", *more]
    proxy = Daemon({})
    async with trio.open_nursery() as nursery:
        port = await nursery.start(proxyd.run, load(ProxyConfiguration, "proxyd", "0", "", flags, {}), proxy)
        yield f"127.0.0.1:{port}"
        proxy.shutdown_requested.set()


@asynccontextmanager
async def with_users(directory, via, size=1):
    """A server with the users root and ann, who may use all keys that begin with "a/". Yields a function for
    calls by one of them, the channel, and their tokens."""
    async with (
        serving(directory, size) as members,
        address_of(members, via) as address,
        connect(address, isolated=True) as channel,
    ):
        tokens = {}

        async def call(name, request):
            metadata = {"token": tokens[name]} if name else None
            method = METHODS[request.DESCRIPTOR.full_name]
            return await channel.unary(method, request, metadata=metadata, timeout=BOUND_S)

        permission = auth.Permission(permType=auth.Permission.READWRITE, key=b"a/", range_end=b"a0")
        for request in (
            auth.AuthUserAddRequest(name="root", password="of root"),
            auth.AuthUserAddRequest(name="ann", password="of ann"),
            auth.AuthRoleAddRequest(name="a"),
            auth.AuthRoleGrantPermissionRequest(name="a", perm=permission),
            auth.AuthUserGrantRoleRequest(user="ann", role="a"),
            auth.AuthUserGrantRoleRequest(user="root", role="root"),
            auth.AuthEnableRequest(),
        ):
            await call("", request)
        for name in ("root", "ann"):
            request = auth.AuthenticateRequest(name=name, password=f"of {name}")
            tokens[name] = (await call("", request)).token
        assert await error_of(call("", rpc.RangeRequest(key=b"a/"))) == errors.USER_EMPTY
        channel.node, channel.members = members.all[0].node, members
        yield call, channel, tokens


async def error_of(call):
    """Return code and text of the error that an awaitable raises."""
    with pytest.raises(Status) as refused:
        await call
    return refused.value.code, refused.value.text


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy"])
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


@pytest.mark.parametrize("via", ["node", "proxy"])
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


@pytest.mark.parametrize("via", ["node", "proxy"])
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
            assert refused.cancel_reason == refusal_text(Status(*errors.INVALID_AUTH_TOKEN))


@pytest.mark.parametrize("via", ["node", "proxy"])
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
                    channel.node.advance_clock(2 * TOKEN_S * 1000)
                    assert (await client.get("a/1")).kvs[0].value == b"v"
            with pytest.raises(InvalidRequest, match="permission denied"):
                await client.put("b", "v")
        async with Client([channel.address], user="ann", password="wrong", timeout=math.inf) as client:
            for write in (False, True):
                with pytest.raises(InvalidRequest, match="authentication failed"), trio.fail_after(BOUND_S):
                    await (client.put("a/1", "v") if write else client.get("a/1"))


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy"])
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


async def responses_until(stream, condition):
    told = []
    with trio.fail_after(BOUND_S):
        while not (told and condition(told[-1])):
            told += await stream.receive_all()
    return told


@pytest.mark.parametrize("via", ["node", "proxy"])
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
@pytest.mark.parametrize("via", ["node", "proxy"])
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


async def run(tool, address, *arguments):
    """The exit status and output of etcdctl or clientctl, without what no two clusters have in common."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("CLIENTCTL", "ETCD"))}
    program = ["etcdctl"] if tool == "etcdctl" else [sys.executable, "-m", "clientctl.main"]
    ended = await trio.run_process(
        [*program, "--endpoints", address, *arguments],
        stdin=b"changed\n",
        capture_stdout=True,
        capture_stderr=True,
        check=False,
        env={**kept, "ETCDCTL_API": "3"},
    )
    lines = (ended.stdout + ended.stderr).decode().splitlines()
    return ended.returncode, [line for line in lines if not OF_ONE_CLUSTER.search(line)]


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
