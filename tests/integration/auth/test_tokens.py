"""Tokens over days of cluster time, restarts and a lost quorum, at nodes and through a proxy."""

from base64 import b64encode

import bcrypt
import pytest
import trio

from clientctl import Client
from clientctl.cli.diagnosis.endpoint import _active_alarms
from clientctl.errors import InvalidRequest
from raftd.kv.auth.policy import POLICY_VERSION
from raftd.kv.auth.token_renewals import TOKEN_S, renewed_until_s
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb import table_pb2
from tests.integration.auth.authentication import METHODS
from tests.support.http import get
from tests.support.methods import KV, WATCH
from tests.support.nodes.users import error_of, responses_until, with_users
from tests.support.nodes.via import BEHIND
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.usefixtures("no_pause_after_failure")

each_path = pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
GET, PUT = rpc.RangeRequest(key=b"a/k"), rpc.PutRequest(key=b"a/k")
KEEP_ALIVE = METHODS[rpc.LeaseKeepAliveRequest.DESCRIPTOR.full_name]
COUNTERS = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Counters"]
SNAPSHOT = METHODS[rpc.SnapshotRequest.DESCRIPTOR.full_name]


async def pass_time(members, seconds):
    """Return when all members know the time, although no client has written."""
    leader = (await members.leader()).node
    goal_ms = leader.cluster_time_ms() + seconds * 1000
    leader.advance_cluster_time(seconds * 1000)
    await until(lambda: all(it.node.tables.cluster_time_ms >= goal_ms for it in members.all))


async def until_renewed(member, token):
    with trio.fail_after(BOUND_S):
        while True:
            await member.flush_tables()
            with member.server.core.store.read() as reader:
                if (
                    renewed_until_s(reader, token) * 1000
                    > member.node.tables.cluster_time_ms + TOKEN_S * 1000
                ):
                    return


async def restart_all(members):
    for member in members.all:
        await member.stop()
        members.start(member)
        await member.process.is_ready.wait()
        await members.leader()


@each_path
@pytest.mark.parametrize("option", [{"auth_token_ttl": "2400"}, {"auth_token": "jwt,ttl=40m,pub-key=a"}])
async def test_a_shorter_lifetime_is_obeyed(tmp_path, via, option):
    async with with_users(tmp_path, via, **option) as (call, channel, tokens):
        for _ in range(3):
            await call("ann", GET)
            channel.node.advance_cluster_time(1_000_000)
            await call("ann", PUT)
        member = channel.members.all[0]
        unused = member.call(KV["Range"], GET, metadata={"token": tokens["root"]})
        assert await error_of(unused) == errors.INVALID_AUTH_TOKEN
        tokens["root"] = (await call("", auth.AuthenticateRequest(name="root", password="of root"))).token
        await call("root", GET)


@pytest.mark.slow
async def test_a_use_at_one_member_extends_a_short_lifetime_at_all(tmp_path):
    """A proxy sends a user's reads and writes to different members."""
    async with with_users(tmp_path, "node", 3, auth_token_ttl="2400") as (call, channel, tokens):
        members = channel.members
        renewals = members.all[1].server.services.auth._renewals
        for _ in range(3):
            (await members.leader()).node.advance_cluster_time(1_000_000)
            await call("ann", PUT)
            await call("ann", GET)  # afterwards this member knows the time
            await call("ann", GET)
            await until(lambda: renewals.renewed_until_s(tokens["ann"], 0) >= renewals.expiry_s())
        for member in members.all:
            await member.call(KV["Range"], GET, metadata={"token": tokens["ann"]})
            unused = member.call(KV["Range"], GET, metadata={"token": tokens["root"]})
            assert await error_of(unused) == errors.INVALID_AUTH_TOKEN


async def test_a_short_lifetime_ends_in_an_idle_cluster(tmp_path):
    async with with_users(tmp_path, "node", auth_token_ttl="40") as (call, channel, _):
        await pass_time(channel.members, 45)
        assert await error_of(call("ann", GET)) == errors.INVALID_AUTH_TOKEN


@pytest.mark.slow
async def test_a_token_in_use_lasts_at_every_member_and_an_unused_one_expires(tmp_path):
    async with with_users(tmp_path, "node", 3) as (call, channel, tokens):
        members = channel.members
        for _ in range(2):
            await pass_time(members, TOKEN_S - 1)
            await call("ann", GET)
            await until_renewed(members.all[0], tokens["ann"])
        await restart_all(members)
        for member in members.all:
            await member.call(KV["Range"], GET, metadata={"token": tokens["ann"]})
            unused = member.call(KV["Range"], GET, metadata={"token": tokens["root"]})
            assert await error_of(unused) == errors.INVALID_AUTH_TOKEN


@each_path
async def test_a_token_from_an_idle_cluster_survives_the_next_write(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        await pass_time(channel.members, 3 * TOKEN_S)
        tokens["ann"] = (await call("", auth.AuthenticateRequest(name="ann", password="of ann"))).token
        await call("ann", PUT)
        await call("ann", PUT)


@pytest.mark.slow
async def test_an_open_watch_keeps_its_token_over_days_and_restarts(tmp_path):
    async with with_users(tmp_path, "proxy", 3) as (call, channel, tokens):
        async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
            await stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/k")))
            await call("ann", PUT)
            await responses_until(stream, lambda response: response.created)
            await pass_time(channel.members, 3 * TOKEN_S)
            await until_renewed(channel.members.all[0], tokens["ann"])
            await restart_all(channel.members)
            written = (await call("ann", PUT)).header.revision
            await responses_until(stream, lambda it: any(e.kv.mod_revision == written for e in it.events))


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    "first", [PUT, GET, rpc.RangeRequest(key=b"a/", range_end=b"a0"), rpc.StatusRequest()]
)
async def test_a_proxy_passes_on_the_refusal_of_a_token_that_it_had_accepted(tmp_path, first):
    """Whichever kind of call meets it first, and however long the caller would wait."""
    async with with_users(tmp_path, "proxy") as (call, channel, _):
        await call("ann", PUT)
        await call("ann", GET)
        await call("root", auth.AuthUserDeleteRequest(name="ann"))
        await restart_all(channel.members)
        assert await error_of(call("ann", first)) == errors.INVALID_AUTH_TOKEN


@pytest.mark.sample("proxy")
@each_path
async def test_enabling_and_disabling_take_effect_at_once_and_revoke_tokens(tmp_path, via):
    async with with_users(tmp_path, via, 3) as (call, channel, tokens):
        assert channel.node.policy.version == POLICY_VERSION
        for _ in range(5):
            await call("root", auth.AuthDisableRequest())
            await call("", auth.AuthRoleListRequest())
            await call("", PUT)
            await call("ann", PUT)
            await call("", auth.AuthEnableRequest())
            assert await error_of(call("", PUT)) == errors.USER_EMPTY
            assert await error_of(call("root", GET)) == errors.INVALID_AUTH_TOKEN
            tokens["root"] = (await call("", auth.AuthenticateRequest(name="root", password="of root"))).token
            await call("root", PUT)


@each_path
async def test_renewing_a_lease_needs_write_permission_for_its_keys(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):
        for lease, key in ((1, b"a/own"), (2, b"b/other"), (3, b"a/own too")):
            await call("root", rpc.LeaseGrantRequest(ID=lease, TTL=600))
            await call("root", rpc.PutRequest(key=key, lease=lease))
        metadata = {"token": tokens["ann"]}
        async with (
            channel.stream(KEEP_ALIVE, metadata=metadata) as refused,
            channel.stream(KEEP_ALIVE, metadata=metadata) as other,
        ):
            await refused.send_all([rpc.LeaseKeepAliveRequest(ID=lease) for lease in (1, 2, 3)])
            await other.send(rpc.LeaseKeepAliveRequest(ID=3))
            with trio.fail_after(BOUND_S):
                assert [(it.ID, it.TTL) for it in await refused.receive_all()] == [(1, 600)]
                assert await error_of(refused.receive_all()) == errors.PERMISSION_DENIED_ERROR
                assert [(it.ID, it.TTL) for it in await other.receive_all()] == [(3, 600)]


@pytest.mark.slow
@each_path
async def test_a_survivor_signs_users_in_and_serves_what_recovery_needs(tmp_path, via):
    async with with_users(tmp_path, via, 3) as (call, channel, tokens):
        await call("ann", rpc.PutRequest(key=b"a/k", value=b"the last value"))
        await call("ann", GET)
        survivor, *lost = channel.members.all
        await until(lambda: len({it.node.tables.applied_index for it in channel.members.all}) == 1)
        for member in lost:
            await member.stop()
        tokens["root"] = (await call("", auth.AuthenticateRequest(name="root", password="of root"))).token
        assert errors.NO_LEADER.text in (await call("root", rpc.StatusRequest())).errors
        assert (await call("root", rpc.RangeRequest(key=b"a/k", serializable=True))).kvs
        async with channel.stream(
            SNAPSHOT, rpc.SnapshotRequest(), metadata={"token": tokens["root"]}
        ) as stream:
            parts = await responses_until(stream, lambda part: not part.remaining_bytes)
        assert b"the last value" in b"".join(part.blob for part in parts)
        wrong = survivor.call(
            METHODS[auth.AuthenticateRequest.DESCRIPTOR.full_name], auth.AuthenticateRequest(name="root")
        )
        with pytest.raises(Status, match="invalid user ID or password, as far as this node knows"):
            await wrong


async def test_no_change_of_a_password_lets_the_empty_one_in(tmp_path):
    hashed = b64encode(bcrypt.hashpw(b"new", bcrypt.gensalt(4))).decode()
    async with with_users(tmp_path, "node") as (call, _, _):

        async def signs_in(name, password):
            try:
                return bool(await call("", auth.AuthenticateRequest(name=name, password=password)))
            except Status:
                return False

        await call("root", auth.AuthUserAddRequest(name="bob", hashedPassword=hashed))
        await call("root", auth.AuthUserChangePasswordRequest(name="ann", hashedPassword=hashed))
        for name in ("ann", "bob"):
            assert (await signs_in(name, "new"), await signs_in(name, "")) == (True, False)
        await call("root", auth.AuthUserChangePasswordRequest(name="ann"))
        assert (await signs_in("ann", "new"), await signs_in("ann", "")) == (False, False)
        await call("root", auth.AuthUserChangePasswordRequest(name="ann", password="again"))
        assert await signs_in("ann", "again")
        for malformed in ("?", "é", b64encode(b"text").decode()):
            change = auth.AuthUserChangePasswordRequest(name="ann", hashedPassword=malformed)
            assert (await error_of(call("root", change)))[0] == errors.INVALID_ARGUMENT


@each_path
async def test_a_name_with_nul_has_its_own_permissions(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, _):
        await call("root", auth.AuthUserAddRequest(name="root\0x", password="pw"))
        await call("root", auth.AuthUserGrantRoleRequest(user="root\0x", role="a"))
        async with Client([channel.address], user="root\0x", password="pw", timeout=BOUND_S) as client:
            await client.put("a/k", "v")
            assert (await client.get("a/k")).kvs
            with pytest.raises(InvalidRequest, match="permission denied"):
                await client.put("b", "v")


async def test_an_unknown_permission_type_permits_nothing_and_breaks_nothing(tmp_path):
    async with with_users(tmp_path, "node") as (call, channel, tokens):
        await call("root", auth.AuthRoleGrantPermissionRequest(name="a", perm={"permType": 3, "key": b"b"}))
        assert [it.permType for it in (await call("root", auth.AuthRoleGetRequest(role="a"))).perm] == [2, 3]
        assert await error_of(call("ann", rpc.RangeRequest(key=b"b"))) == errors.PERMISSION_DENIED_ERROR
        async with channel.stream(
            SNAPSHOT, rpc.SnapshotRequest(), metadata={"token": tokens["root"]}
        ) as stream:
            await responses_until(stream, lambda part: not part.remaining_bytes)


@pytest.mark.slow
async def test_users_share_the_connections_of_a_proxy_and_count_in_its_metrics(tmp_path):
    async with with_users(tmp_path, "proxy") as (call, channel, tokens):
        await call("ann", PUT)
        before = (await channel.unary(COUNTERS, table_pb2.CountersRequest())).counters["writes"]
        for name in map(str, range(20)):
            await call("root", auth.AuthUserAddRequest(name=name, password="pw"))
            tokens[name] = (await call("", auth.AuthenticateRequest(name=name, password="pw"))).token
            await call(name, rpc.LeaseGrantRequest(TTL=600))
            await call(name, rpc.TxnRequest())
        assert len(channel.members.all[0].server.admission.accounts) <= 2, (
            "the leader table, and reads with writes"
        )
        assert (await channel.unary(COUNTERS, table_pb2.CountersRequest())).counters["writes"] == before + 20


@pytest.mark.sample(first=1)
@each_path
@pytest.mark.parametrize("consistency", ["linearizable", "serializable"])
async def test_a_forbidden_get_fails_alone_in_its_batch(tmp_path, via, consistency):
    served = {}

    async def read(key):
        try:
            served[key] = (await client.get(key, consistency=consistency)).count
        except InvalidRequest as error:
            served[key] = error.text

    async with with_users(tmp_path, via) as (call, channel, _):
        await call("ann", PUT)
        async with Client([channel.address], user="ann", password="of ann", timeout=BOUND_S) as client:
            await client.get(PUT.key)
            async with trio.open_nursery() as nursery:
                for key in (PUT.key, b"forbidden", b"a/absent"):
                    nursery.start_soon(read, key)
    assert served == {PUT.key: 1, b"forbidden": errors.PERMISSION_DENIED_ERROR.text, b"a/absent": 0}


@pytest.mark.sample("put-node", "get-proxy", "watch-proxy", "lease-node")
@each_path
@pytest.mark.parametrize("first", ["put", "get", "watch", "lease"])
async def test_a_client_signs_in_once_authentication_is_enabled(tmp_path, via, first):
    """It was told that authentication is off, and has had no stream that the change could have ended."""
    async with with_users(tmp_path, via) as (call, channel, _):
        await call("root", auth.AuthDisableRequest())
        async with Client([channel.address], user="ann", password="of ann", timeout=BOUND_S) as client:
            await client.member_list()
            await call("", auth.AuthEnableRequest())
            if first in ("put", "get"):
                await getattr(client, first)(*(PUT.key, b"")[: 2 if first == "put" else 1])
            else:
                async with client.watch(PUT.key) if first == "watch" else client.lease(60):
                    assert (await client.put(PUT.key, b"")).header.revision == 2


@pytest.mark.slow
@each_path
async def test_a_node_that_has_missed_a_grant_does_not_cancel_a_watch_permanently(tmp_path, via):
    async with with_users(tmp_path, via, 3) as (_, channel, tokens):
        members = channel.members
        lagging, *others = members.all
        await until(lambda: len({it.node.tables.applied_index for it in members.all}) == 1)
        await lagging.stop()
        grant = auth.AuthRoleGrantPermissionRequest(name="a", perm=auth.Permission(key=b"new"))
        async with Client(
            [it.address for it in others], user="root", password="of root", timeout=BOUND_S
        ) as root:
            await root.put("elected", "")
            await root.call_once(METHODS[grant.DESCRIPTOR.full_name], grant)
        for member in others:
            await member.stop()
        members.start(lagging)
        await lagging.process.is_ready.wait()
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"new", start_revision=1))
        while True:
            try:
                async with channel.stream(WATCH, metadata={"token": tokens["ann"]}) as stream:
                    await stream.send(create)
                    assert not (await stream.receive_all())[0].canceled
                break  # a proxy keeps it until there is a quorum
            except Status as status:
                if (status.code, status.text) == errors.NO_LEADER:
                    break
                assert status.code == errors.UNAVAILABLE  # noqa: PT017
                await trio.lowlevel.checkpoint()


@pytest.mark.slow
@each_path
async def test_alarms_are_known_without_a_user_and_without_a_quorum(tmp_path, via):
    async with with_users(tmp_path, via, 3) as (call, channel, _), Client([channel.address]) as nobody:
        survivor, *lost = channel.members.all
        await call(
            "root", rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=survivor.node.raft.node_id)
        )
        with trio.fail_after(BOUND_S):
            while "NOSPACE" not in await _active_alarms(nobody, channel.address):
                pass
            for member in lost:
                await member.stop()
            while (await nobody.leader_table(channel.address)).leader:
                pass
        assert "ALARM NOSPACE" in (await get(channel.address, "/health?serializable=true")).text
