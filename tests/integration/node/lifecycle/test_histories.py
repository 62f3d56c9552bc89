"""Clients and proxies that keep running while the cluster is restored, forced or bootstrapped again."""

import itertools
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest
import trio

from clientctl.client import Client
from clientctl.connection import page_reader
from clientctl.connection.link import WATCH
from clientctl.errors import Compacted, HistoryForked, OutcomeUnknown
from raftd.backup import revision_bump
from raftd.core.messages import AppendEntries
from raftd.kv import TABLES
from raftd.lifecycle import force_new_cluster
from raftd.shared.errors import Status
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.lineage import CLUSTER_METADATA
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.transport.client.channel import connect
from raftd.store import Store
from tests.integration.node.lifecycle.recoveries import (
    crash,
    enable_users,
    force,
    refound,
    restore,
    save,
    sign_in,
    start,
)
from tests.support.methods import MAINTENANCE
from tests.support.nodes.growing import growing, join
from tests.support.nodes.serving import FAST, proxy_of, serving
from tests.support.waiting import BOUND_S, until


async def restored(members, snapshot):
    await restore(members, snapshot)


async def forced(members, snapshot):
    """Force an older copy of the directory, which is what a member that was behind has."""
    (only,) = members.all
    await crash(only)
    shutil.rmtree(only.configuration.directory)
    snapshot.with_name("older").rename(only.configuration.directory)
    await start(members, only, force_new_cluster=True, bump_revision=0)


async def rebootstrapped(members, snapshot):
    await refound(members)


@asynccontextmanager
async def saved_cluster(directory, way="node"):
    """Yield a cluster of one with the key `old`, the address to use, and a snapshot of that state."""
    async with serving(directory, 1, **FAST) as members, AsyncExitStack() as stack:
        (only,) = members.all
        await only.put(b"old", b"1")
        snapshot = await save(members)
        await only.stop()
        shutil.copytree(only.configuration.directory, directory / "older")
        await start(members, only)
        address = await stack.enter_async_context(proxy_of(members)) if way == "proxy" else only.address
        with trio.fail_after(BOUND_S):
            yield members, address, snapshot


recoveries = pytest.mark.parametrize("recover", [restored, forced, rebootstrapped])
ways = pytest.mark.parametrize("way", ["node", "proxy"])


@recoveries
@ways
@pytest.mark.slow
async def test_a_session_is_never_shared_with_a_client_of_the_new_history(tmp_path, recover, way):
    async with saved_cluster(tmp_path, way) as (members, address, snapshot), AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client([address], timeout=BOUND_S)) for _ in range(8)]
        for client in clients:
            await client.put("before", "x")
        await recover(members, snapshot)
        await clients[0].get("old")
        written = {}
        for turn, (number, client) in itertools.product(range(3), reversed(list(enumerate(clients)))):
            key = b"after/%d/%d" % (number, turn)
            written[key] = (await client.put(key, "x")).header.revision
        assert {kv.key: kv.mod_revision for kv in (await client.get("after/", prefix=True)).kvs} == written


@pytest.mark.interpreted
async def test_a_write_in_flight_at_a_fork_is_unknown_and_is_not_repeated(tmp_path):
    async with serving(tmp_path, 2, **FAST) as members:
        leader = await members.leader()
        async with Client([leader.address], timeout=BOUND_S) as client, trio.open_nursery() as nursery:
            await client.put("key", "acknowledged")

            async def put():
                with pytest.raises(OutcomeUnknown, match="restored or replaced"):
                    await client.put("key", "in flight")

            leader.kept_back.add(AppendEntries)
            last_index = leader.node.raft.last_index
            nursery.start_soon(put)
            await until(lambda: leader.node.raft.last_index > last_index)
            await force(members, leader)
            assert (await client.get("key")).kvs[0].version == 2  # it was in the survivor's log


@recoveries
@ways
@pytest.mark.slow
async def test_a_watch_that_has_passed_the_fork_ends(tmp_path, recover, way):
    async with saved_cluster(tmp_path, way) as (members, address, snapshot), Client([address]) as client:
        async with client.watch("key") as watch:
            await client.put("key", "lost")
            await anext(watch)
            await recover(members, snapshot)
            for _ in range(5):
                await members.all[0].put(b"key", b"new")
            with pytest.raises(HistoryForked if way == "node" else Compacted):
                await anext(watch)
        async with client.watch("key") as watch:
            revision = (await members.all[0].put(b"key", b"next")).header.revision
            assert (await anext(watch)).kv.mod_revision == revision


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("recover", [restored, forced])
@ways
async def test_a_watch_from_before_the_fork_resumes(tmp_path, recover, way):
    async with (
        saved_cluster(tmp_path, way) as (members, address, snapshot),
        Client([address]) as client,
        client.watch("key") as watch,
    ):
        await recover(members, snapshot)
        await members.all[0].put(b"key", b"new")
        assert (await anext(watch)).kv.value == b"new"


async def test_a_proxy_tells_a_stock_client_that_its_watch_cannot_resume(tmp_path):
    async with (
        saved_cluster(tmp_path, "proxy") as (members, address, snapshot),
        connect(address) as channel,
    ):
        await members.all[0].put(b"key", b"lost")
        async with channel.stream(WATCH["Watch"]) as stream:
            await stream.send(rpc_pb2.WatchRequest(create_request={"key": b"key", "start_revision": 1}))
            while not (await stream.receive_all())[-1].events:
                continue
            await restored(members, snapshot)
            assert (await stream.receive_all())[0].compact_revision


@recoveries
async def test_a_cache_reloads(tmp_path, recover):
    async with saved_cluster(tmp_path) as (members, address, snapshot), Client([address]) as client:
        await client.put("key", "lost")
        async with client.cache("key") as cache:
            await recover(members, snapshot)
            revision = (await client.put("key", "new")).header.revision
            assert revision <= cache.revision
            assert dict(await cache.wait(revision)) == {b"key": b"new"}


async def test_pages_are_of_one_history(tmp_path, monkeypatch):
    monkeypatch.setattr(page_reader, "PAGE_KEYS_FIRST", 1)
    async with saved_cluster(tmp_path) as (members, address, snapshot), Client([address]) as client:
        await client.put("other", "lost")
        pages = client.get_pages("o", prefix=True)
        await anext(pages)
        await restored(members, snapshot)
        await client.put("other", "new")
        with pytest.raises(HistoryForked):
            await anext(pages)


async def test_a_serializable_read_does_not_wait_for_a_lost_revision(tmp_path):
    async with saved_cluster(tmp_path) as (members, address, snapshot), Client([address]) as client:
        await client.put("key", "lost")
        await restored(members, snapshot)
        assert not (await client.get("key", consistency="serializable")).kvs


@pytest.mark.parametrize("method", [SESSION_STREAM, WATCH["Watch"]])
async def test_a_node_refuses_the_streams_of_another_history(tmp_path, method):
    async with serving(tmp_path, 1) as members:
        with pytest.raises(Status, match="restored or replaced"):
            async with members.all[0].channel.stream(method, metadata={CLUSTER_METADATA: "1"}) as stream:
                await stream.receive_all()


@pytest.mark.slow
async def test_a_history_knows_its_ancestors_on_every_member_and_proxy(tmp_path):
    async with serving(tmp_path, 2, **FAST) as members, proxy_of(members) as proxy, Client([proxy]) as client:
        first, second = members.all
        bootstrapped = await client.history()
        saved_at = (await first.put(b"key", b"1")).header.revision
        snapshot = await save(members)
        await restore(members, snapshot)
        parent = await client.history(second.address)
        forced_at = (await first.put(b"key", b"2")).header.revision
        await first.flush_tables()
        await force(members, first)
        shutil.rmtree(second.configuration.directory)
        second.configuration = replace(second.configuration, initial_cluster_state="existing", restore=None)
        await join(members, second)
        header = (await client.put("key", "3", timeout=BOUND_S)).header
        for address in (first.address, second.address, proxy):
            history = await client.history(address)
            assert history.id == header.cluster_id
            assert history.ancestors == ((parent.id, forced_at), (bootstrapped.id, saved_at))


@pytest.mark.slow
async def test_a_proxy_follows_a_survivor_with_a_lower_term(tmp_path):
    async with serving(tmp_path, 3, **FAST) as members:
        survivor, *others = members.all
        await survivor.stop()
        async with proxy_of(members) as proxy, Client([proxy], timeout=BOUND_S) as client:
            for _ in range(3):
                await crash(*others)
                await start(members, *others)
                term = (await client.put("key", "lost")).header.raft_term
            await force(members, survivor)
            assert (await survivor.put(b"key", b"new")).header.raft_term <= term
            assert (await client.get("key")).kvs[0].value == b"new"


@pytest.mark.slow
async def test_no_recovery_with_an_automatic_bump_moves_revisions_backwards(tmp_path):
    async with serving(tmp_path, 3, **FAST) as members:
        first = members.all[0]
        revisions = [(await first.put(b"key", b"saved")).header.revision]
        oldest = await save(members)
        for name in (None, "bumped.db", None):
            await restore(members, await save(members, name) if name else oldest, bumps=True)
            revisions.append((await first.put(b"other", b"x")).header.revision)
            for member in members.all:
                assert await member.get(b"key") == b"saved"
            request = rpc_pb2.HashKVRequest(revision=revisions[-1])
            assert len({(await it.call(MAINTENANCE["HashKV"], request)).hash for it in members.all}) == 1
        await force(members, first, bump_revision=None)
        revisions.append((await first.put(b"other", b"x")).header.revision)
        assert all(later > earlier + 1000 for earlier, later in itertools.pairwise(revisions))


def test_an_automatic_bump_does_not_trust_a_clock_that_is_behind():
    assert revision_bump.bumped(1 << 60, BUMP_REVISION_AUTO) > 1 << 60


async def test_forcing_with_a_bump_keeps_the_log_and_compacts_for_stock_watchers(tmp_path):
    async with serving(tmp_path, 1) as members:
        (only,) = members.all
        revision = (await only.put(b"key", b"kept")).header.revision
        await force(members, only, bump_revision=1000, mark_compacted=True)
        assert (await only.put(b"other", b"x")).header.revision == revision + 1001
        async with only.channel.stream(WATCH["Watch"]) as stream:
            await stream.send(rpc_pb2.WatchRequest(create_request={"key": b"key", "start_revision": 3}))
            while not (cancelled := (await stream.receive_all())[-1]).canceled:
                continue
        assert cancelled.compact_revision == revision + 1000
        await force(members, only)  # the flags are left over
        assert (await only.put(b"other", b"x")).header.revision == revision + 1002
        assert await only.get(b"key") == b"kept"


async def test_a_fork_that_a_crash_has_interrupted_is_finished_without_the_flag(tmp_path):
    async with serving(tmp_path, 2, **FAST) as members:
        first = members.all[0]
        parent_id = (await first.put(b"key", b"kept")).header.cluster_id
        await crash(*members.all)
        with Store.open(first.configuration.directory, tables=TABLES) as store:
            force_new_cluster.force_new_cluster(store)
        await start(members, first)
        async with Client([first.address]) as client:
            history = await client.history()
            assert (await client.get("key")).header.cluster_id == history.id != parent_id
        assert history.shared_with(parent_id)


async def test_forcing_revokes_tokens(tmp_path):
    async with serving(tmp_path, 1) as members:
        (only,) = members.all
        token = await enable_users(only)
        await force(members, only)
        with pytest.raises(Status, match="invalid auth token"):
            await only.get(b"key", metadata={"token": token})
        await only.put(b"key", b"x", metadata={"token": await sign_in(only)})


async def test_a_force_flag_that_had_nothing_to_do_does_not_evict_later_members(tmp_path):
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        await first.stop()
        await start(members, first, force_new_cluster=True)
        await join(members, second)
        await crash(first, second)
        await start(members, first)
        assert len(first.node.raft.voters) == 2


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(("since", "voters"), [("a moment", 1), ("hours", 3), ("a reboot", 3)])
async def test_a_refused_force_flag_acts_only_if_it_is_retried_soon(tmp_path, monkeypatch, since, voters):
    async with serving(tmp_path, 3, **FAST) as members:
        first, *others = members.all
        await first.stop()
        first.configuration, first.may_be_refused = replace(first.configuration, force_new_cluster=True), True
        members.start(first)
        await first.ended.wait()
        await crash(*others)
        if since == "a reboot":
            monkeypatch.setattr(force_new_cluster, "boot_id", lambda: "another")
        if since == "hours":
            monkeypatch.setattr("raftd.lifecycle.force_new_cluster.FORCE_RETRY_S", 0.0)
        await start(members, first)
        assert len(first.node.raft.voters) == voters
