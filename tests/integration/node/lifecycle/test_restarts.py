"""What a node that restarts alone after a crash of all nodes admits, and what it saves."""

import io

import pytest
import trio

from clientctl import etcd3
from clientctl.client import Client
from clientctl.connection.link import KV, REQUIRE_LEADER, WATCH
from clientctl.errors import NotDone
from clientctl.leases import renew_once
from clientctl.main import run
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import fetch_cluster_status
from clientctl.user import AUTH
from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import Kind, single
from raftd.kv.schema.payload_codec import encode_payload
from raftd.node import clocks
from raftd.node.log_replay import LogReplay
from raftd.serving.process.daemon import Daemon
from raftd.shared.errors import NO_LEADER, TIMEOUT_APPLIED_INDEX, Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.session.codec import encode_request
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.messages import Read
from raftd.shared.transport.client.channel import connect
from raftd.store import AppliedState
from tests.integration.node.lifecycle.recoveries import add_root, crash, sign_in, start
from tests.support.nodes.serving import FAST, proxy_of, serving
from tests.support.nodes.users import error_of
from tests.support.waiting import BOUND_S, until


def never_flush(patch):
    """Let the tables stay behind the log, as they do in a crash."""
    patch.setattr(AppliedState, "begin_flush_if_due", lambda *_, **__: None)
    patch.setattr(AppliedState, "close", lambda self: self.tables.close())


async def enable(member):
    await member.call(AUTH["AuthEnable"], auth.AuthEnableRequest())


async def before_enabling(member):
    return lambda: enable(member), lambda at: at.get(b"secret", serializable=True)


async def before_revoking(member):
    await member.call(AUTH["UserAdd"], auth.AuthUserAddRequest(name="ann", password="secret"))
    await member.call(AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="ann", role="root"))
    await enable(member)
    root, ann = [{"token": await sign_in(member, name)} for name in ("root", "ann")]
    revoke = auth.AuthUserRevokeRoleRequest(name="ann", role="root")
    return (
        lambda: member.call(AUTH["UserRevokeRole"], revoke, metadata=root),
        lambda at: at.get(b"secret", serializable=True, metadata=ann),
    )


async def before_a_new_password(member):
    await enable(member)
    root = {"token": await sign_in(member)}
    change = auth.AuthUserChangePasswordRequest(name="root", password="another")
    return lambda: member.call(AUTH["UserChangePassword"], change, metadata=root), sign_in


@pytest.mark.parametrize("prepare", [before_enabling, before_revoking, before_a_new_password])
@pytest.mark.slow
async def test_a_restart_undoes_no_change_of_users(tmp_path, monkeypatch, prepare):
    monkeypatch.setattr(clocks, "LEADERLESS_TIMEOUTS", 1)
    async with serving(tmp_path, 3, **FAST) as members:
        leader = await members.leader()
        await leader.put(b"secret", b"value")
        await add_root(leader)
        change, forbidden = await prepare(leader)
        for member in members.all:
            await member.flush_tables()
            await forbidden(member)
        with monkeypatch.context() as patch:
            never_flush(patch)
            await change()
            changed_at = leader.node.raft.last_index
            assert min(it.node.raft.status().durable_index for it in members.all) == changed_at
            await crash(*members.all)
        for member in members.all:
            await start(members, member)
            with pytest.raises(Status, match="no leader"):
                await forbidden(member)
            await crash(member)
        await start(members, *members.all)
        await members.leader()
        with pytest.raises(Status, match=r"user name is empty|permission denied|authentication failed"):
            await forbidden(leader)


async def test_a_restart_undoes_no_write_while_there_is_a_quorum(tmp_path, monkeypatch):
    async with serving(tmp_path, 3) as members, trio.open_nursery() as nursery:
        leader, (follower, _) = await members.leader(), await members.followers()
        with monkeypatch.context() as patch:
            never_flush(patch)
            await follower.put(b"k", b"v")
            await crash(follower)
        send = leader.server.core.links.send

        async def check():
            assert await follower.get(b"k", serializable=True) == b"v"

        with monkeypatch.context() as patch:
            others = leader.server.core.links, "send"
            patch.setattr(*others, lambda sent: send([it for it in sent if it.to != follower.node.node_id]))
            await start(members, follower)
            nursery.start_soon(check)
            await until(lambda: follower.node.replay.done.statistics().tasks_waiting)


@pytest.mark.interpreted
@pytest.mark.parametrize("kind", [Kind.PUT, Kind.AUTH])
async def test_a_long_replay_times_out_the_calls_that_depend_on_it(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("raftd.services.session_stream.ATTEMPT_S", 0.01)
    async with serving(tmp_path, 1) as members:
        only = await members.leader()
        payload = encode_payload(0, [single(kind, b"")])
        only.node.replay = LogReplay([Entry(1000, only.node.term, EntryKind.COMMANDS, payload)])
        only.server.core.writes._timeout_s = 0.01
        with trio.fail_after(BOUND_S):
            for method, request in (
                (KV["Range"], rpc.RangeRequest(key=b"k", serializable=True)),
                (KV["Put"], rpc.PutRequest(key=b"k")),
                (AUTH["Authenticate"], auth.AuthenticateRequest(name="root")),
            ):
                assert await error_of(only.channel.unary(method, request)) == TIMEOUT_APPLIED_INDEX
            get, scan, linearizable = (
                Read(number, rpc.RangeRequest(key=b"k", **fields).SerializeToString())
                for number, fields in enumerate(
                    ({"serializable": True}, {"serializable": True, "range_end": b"z"}, {}), start=1
                )
            )
            for method, request in (
                (WATCH["Watch"], rpc.WatchRequest()),
                *((SESSION_STREAM, encode_request(reads=it)) for it in ([get], [scan], [get, linearizable])),
            ):
                async with only.channel.stream(method) as stream:
                    await stream.send(request)
                    assert await error_of(stream.receive_all()) == TIMEOUT_APPLIED_INDEX
            if kind is Kind.AUTH:
                assert await error_of(renew_once(only.channel, 7)) == TIMEOUT_APPLIED_INDEX
            else:
                only.server.core.writes._timeout_s = BOUND_S
                assert (await renew_once(only.channel, 7)).header.revision == 0


@pytest.mark.slow
async def test_a_replay_holds_no_call_that_requires_a_missing_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(clocks, "LEADERLESS_TIMEOUTS", 1e6)
    async with serving(tmp_path, 2) as members:
        alone = await members.leader()
        with monkeypatch.context() as patch:
            never_flush(patch)
            await alone.put(b"k", b"v")
            await crash(*members.all)
        await start(members, alone)
        assert alone.node.replay.is_pending
        alone.server.core.writes._timeout_s = 2 * BOUND_S
        with trio.fail_after(BOUND_S):
            assert await error_of(alone.get(b"k", metadata=REQUIRE_LEADER, timeout=2 * BOUND_S)) == NO_LEADER
            async with alone.channel.stream(WATCH["Watch"], metadata=REQUIRE_LEADER) as stream:
                assert await error_of(stream.receive_all()) == NO_LEADER


async def test_a_change_of_users_is_flushed_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.store.applied_state.FLUSH_DELAY_MS", 1e9)
    async with serving(tmp_path, 3) as members:
        leader = await members.leader()
        await add_root(leader)
        changed_at = leader.node.raft.last_index
        await until(lambda: min(it.node.tables.flushed_index for it in members.all) >= changed_at)


@pytest.mark.parametrize(("index", "term", "is_pending"), [(6, 2, True), (7, 2, False), (6, 3, False)])
def test_a_replay_ends_when_the_change_is_applied_or_overwritten(index, term, is_pending):
    replay = LogReplay([Entry(7, 2, EntryKind.COMMANDS, encode_payload(0, [single(Kind.AUTH, b"")]))])
    replay.on_applied(Entry(index, term, EntryKind.NOOP, b""))
    assert replay.is_pending == replay.lacks_policy == is_pending
    assert replay.done.is_set() == replay.policy_done.is_set() == (not is_pending)


def test_a_call_that_needs_only_the_users_is_released_before_the_replay_ends():
    change, put = (
        Entry(index, 2, EntryKind.COMMANDS, encode_payload(0, [single(kind, b"")]))
        for index, kind in ((7, Kind.AUTH), (8, Kind.PUT))
    )
    replay = LogReplay([change, put])
    replay.on_applied(change)
    assert (replay.policy_done.is_set(), replay.done.is_set()) == (True, False)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("way", ["node", "proxy"])
async def test_a_snapshot_without_a_quorum_is_saved_only_on_request(tmp_path, monkeypatch, capfd, way):
    monkeypatch.setattr(clocks, "LEADERLESS_TIMEOUTS", 1)
    async with serving(tmp_path, 2, **FAST) as members, proxy_of(members) as proxy:
        first = members.all[0]
        async with Client([proxy if way == "proxy" else first.address]) as client:
            assert await client.save_snapshot(tmp_path / "whole.db") is None
            with monkeypatch.context() as patch:
                never_flush(patch)
                for _ in range(5):
                    await first.put(b"key", b"value")
                await crash(*members.all)
            await start(members, first)
            whole = (tmp_path / "whole.db").read_bytes()
            with pytest.raises(NotDone, match="no quorum"):
                await client.save_snapshot(tmp_path / "whole.db")
            assert (tmp_path / "whole.db").read_bytes() == whole
            assert await client.save_snapshot(tmp_path / "stale.db", consistency="serializable") >= 5
            await trio.to_thread.run_sync(check_etcd3_snapshots, first.address)
            save = ["--endpoints", client.endpoints[0], "snapshot", "save", str(tmp_path / "stale.db")]
            for arguments, status in ((save, 3), ([*save, "--consistency=s"], 0), (["etcdctl", *save], 0)):
                assert await trio.to_thread.run_sync(run, arguments) == status
                assert ("add --consistency s" in capfd.readouterr().err) == bool(status)


@pytest.mark.slow
async def test_the_survivor_is_chosen_by_its_log_and_not_by_its_tables(tmp_path, monkeypatch):
    async with serving(tmp_path, 5, **FAST) as members:
        behind, newest, *others = members.all
        await behind.put(b"key", b"flushed")
        await behind.flush_tables()
        await crash(behind)
        with monkeypatch.context() as patch:
            never_flush(patch)
            await newest.put(b"key", b"logged")
            await newest.get(b"key")
            await crash(newest, *others)
        await start(members, behind, newest)
        async with Client([behind.address, newest.address]) as client:
            problems = diagnose(await fetch_cluster_status(client)).problems
        assert "the survivor is n2, which has the newest log" in problems[0].remedy


async def watch_quietly(only, address, stop):
    """Watch a key as a stock client does while others are written and compacted, and call `stop`. Return
    the revision from which the client would resume, and the compacted one."""
    async with connect(address) as channel, channel.stream(WATCH["Watch"]) as stream:
        await channel.unary(KV["Range"], rpc.RangeRequest(key=b"quiet"))  # a proxy has found its cluster
        await stream.send(rpc.WatchRequest(create_request={"key": b"quiet"}))
        (told,) = await stream.receive_all()
        for _ in range(3):
            revision = (await only.put(b"other", b"x")).header.revision
        await channel.unary(KV["Compact"], rpc.CompactionRequest(revision=revision))
        await stop(revision)
        with pytest.raises(Status, match="stopping"):  # noqa: PT012 (all responses precede the error)
            while True:
                *_, told = await stream.receive_all()
    return told.header.revision + 1, revision


@pytest.mark.parametrize("reason", ["defragmentation", "snapshot", "signal"])
async def test_a_quiet_watch_can_resume_after_its_node_has_restarted(tmp_path, monkeypatch, reason):
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", 0)
    async with serving(tmp_path, 1) as members:
        (only,) = members.all

        async def stop(revision):
            await until(lambda: only.server.duties.publisher.hub.complete_revision >= revision)
            if reason == "defragmentation":
                await only.server.duties.defragmenter.defragment()
            else:
                (
                    only.server.duties.fetcher.is_ready
                    if reason == "snapshot"
                    else only.process.shutdown_requested
                ).set()

        resumes_at, compacted = await watch_quietly(only, only.address, stop)
        assert resumes_at > compacted


async def test_a_quiet_watch_can_resume_after_its_proxy_has_stopped(tmp_path):
    async with serving(tmp_path, 1) as members, trio.open_nursery() as nursery:
        (only,), daemon = members.all, Daemon({})
        options = ProxyConfiguration(endpoints=(only.address,), listen_addr="127.0.0.1:0")
        address = f"127.0.0.1:{await nursery.start(proxyd.run, options, daemon)}"

        async def stop(revision):
            async with Client([address]) as client, client.watch("quiet") as watch:
                watch.request_progress()  # the feed does so itself within a second
                assert (await watch.receive()).header.revision >= revision
            daemon.shutdown_requested.set()

        resumes_at, compacted = await watch_quietly(only, address, stop)
        assert resumes_at > compacted


def check_etcd3_snapshots(address_without_quorum):
    host, port = address_without_quorum.rsplit(":", 1)
    with etcd3.client(host, int(port), timeout=BOUND_S) as client:
        with pytest.raises(etcd3.Etcd3Exception, match="no quorum"):
            client.snapshot(io.BytesIO())
        client.snapshot(io.BytesIO(), serializable=True)
