"""`Client.cache`, at a raftd and at an etcd."""

import asyncio
import math
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio

from clientctl import aio, sync
from clientctl.client import Client
from clientctl.connection.fork_detection import Seen
from clientctl.errors import ClientClosed, InvalidRequest, NotDone, WaitTimeout
from clientctl.recipes.frozen_map import FrozenMap
from clientctl.requests import delete_request, put_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import StatusResponse, WatchResponse
from raftd.testing import Cluster
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S, until


@pytest.fixture
def writer(endpoint_of_either):
    with sync.Client([endpoint_of_either]) as client:
        yield client
        client.delete(all_keys=True)


def test_it_follows_its_prefix_and_no_other(writer):
    writer.put("c/a", "1")
    writer.put("other", "1")
    with writer.cache("c/") as cache:
        assert cache == {b"c/a": b"1"}
        before = cache.snapshot()
        revision = writer.txn([], [put_request("c/b", "2"), delete_request("c/a")]).header.revision
        assert cache.wait(revision, timeout=BOUND_S) == {b"c/b": b"2"}
        assert (cache["c/b"], cache.get("c/a"), cache.revision, cache.is_stale) == (
            b"2",
            None,
            revision,
            False,
        )
        assert before == {b"c/a": b"1"}
        with pytest.raises(TypeError):
            cache["c/b"] = b"3"
    assert cache.is_stale


def test_it_can_wait_for_a_write_outside_its_prefix(writer):
    with writer.cache("c/") as cache:
        revision = writer.put("other", "1").header.revision
        assert cache.wait(revision, timeout=BOUND_S).revision == revision
        with pytest.raises(WaitTimeout):
            cache.wait(revision + 1, timeout=0)


def test_every_snapshot_is_the_store_at_its_revision(writer):
    with writer.cache("c/") as cache:
        snapshots = []
        for number in range(40):
            writer.txn(
                [], [put_request(f"c/{number % 7}", str(number)), delete_request(f"c/{(number + 3) % 7}")]
            )
            snapshots.append(cache.snapshot())
        snapshots.append(cache.wait(writer.put("other", "").header.revision, timeout=BOUND_S))
    for snapshot in snapshots:
        stored = writer.get("c/", prefix=True, revision=snapshot.revision).kvs
        assert snapshot == {kv.key: kv.value for kv in stored}


async def test_it_reloads_when_its_events_are_compacted(endpoint_of_either, writer, monkeypatch):
    may_watch = trio.Event()
    async with Client([endpoint_of_either]) as client:
        await client.put("c/gone", "1")
        cache = client.cache("c/")
        watch = cache._follower._apply_events_until_fork

        async def late_watch():
            await may_watch.wait()
            await watch()

        monkeypatch.setattr(cache._follower, "_apply_events_until_fork", late_watch)
        async with cache:
            await client.delete("c/gone")
            await client.put("c/new", "1")
            revision = (await client.put("c/new", "2")).header.revision
            await client.compact(revision)
            may_watch.set()
            assert await cache.wait(revision, timeout=BOUND_S) == {b"c/new": b"2"}


async def test_a_confirmation_undoes_no_event_that_has_overtaken_it(endpoint_of_either, writer, monkeypatch):
    async with Client([endpoint_of_either]) as client, client.cache("c/", stale_after=BOUND_S) as cache:
        get = client.get

        async def overtaken_get(*arguments, **options):
            reply = await get(*arguments, **options)
            monkeypatch.undo()
            await cache.wait((await client.put("c/a", "1")).header.revision, timeout=BOUND_S)
            return reply

        monkeypatch.setattr(client, "get", overtaken_get)
        await cache._follower._confirm_by_scan()
        assert cache == {b"c/a": b"1"}


async def test_it_is_not_trusted_once_its_client_has_seen_another_lineage(endpoint_of_either, monkeypatch):
    async with Client([endpoint_of_either]) as client, client.cache("c/", stale_after=BOUND_S) as cache:
        snapshot, seen = cache.snapshot(), Seen()
        assert not cache.is_stale
        seen.on_lineage(snapshot.cluster_id ^ 1)
        monkeypatch.setattr(cache._follower, "_seen", seen)
        assert cache.is_stale
        with pytest.raises(WaitTimeout):
            await cache.wait(snapshot.revision, timeout=0)


@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_it_is_confirmed_without_a_scan_and_unseen_by_other_watches(tmp_path, monkeypatch, via):
    monkeypatch.setattr("clientctl.cache.CACHE_RETRY_S", BOUND_S)
    async with (
        a_server(tmp_path, via) as (address, _),
        Client([address], timeout=BOUND_S) as client,
        client.watch("w") as watch,
        client.cache("c/", stale_after=10 * BOUND_S) as cache,
    ):
        await cache.wait((await client.put("c/a", "1")).header.revision)
        monkeypatch.delattr(type(cache._follower), "_confirm_by_scan")
        for _ in range(2):
            revision = (await client.put("other", "1")).header.revision
            await cache._follower._confirm()
            assert (cache.revision, cache, cache.error) == (revision, {b"c/a": b"1"}, None)
            await client.put("w", "1")
            assert (await watch.receive()).events
            watch.request_progress()
            assert not (await watch.receive()).events


async def test_progress_that_may_be_early_is_not_trusted(monkeypatch):
    with Cluster() as cluster:
        async with Client(cluster.endpoints) as client, client.cache("c/", stale_after=BOUND_S) as cache:

            async def status(endpoint, *, timeout):
                return StatusResponse(version="3.5.7")

            monkeypatch.setattr(client, "status", status)
            revision = (await client.put("other", "1")).header.revision
            await cache.wait(revision, timeout=BOUND_S)
            cache._follower._apply([WatchResponse(header={"revision": revision + 1})])
            assert cache.revision == revision


@pytest.mark.parametrize(
    ("answer", "probes"),
    [
        (StatusResponse(version="3.5.7"), 1),
        (InvalidRequest(errors.PERMISSION_DENIED, "denied"), 1),
        (NotDone(errors.UNAVAILABLE, "down"), 3),
    ],
)
async def test_a_server_that_has_answered_is_not_asked_for_its_version_again(answer, probes):
    with Cluster() as cluster:
        async with Client(cluster.endpoints) as client, client.cache("c/", stale_after=math.inf) as cache:
            client.status = AsyncMock(side_effect=[answer] * 3)
            await until(lambda: cache._follower._open_watch)
            for _ in range(3):
                await client.put("other", "1")
                await cache._follower._confirm()
            assert client.status.await_count == probes


def test_changed_copies_of_a_frozen_map_share_their_chunks(monkeypatch):
    monkeypatch.setattr("clientctl.recipes.frozen_map.CHUNK_KEYS", 2)
    random, versions = Random(1), [(FrozenMap(), {})]
    for number in range(300):
        (frozen, model), value = versions[-1], b"%d" % number
        keys = [b"%d" % random.randrange(60) for _ in range(random.choice((1, 3, 80)))]
        changes = {key: random.choice((None, value if number % 5 else None)) for key in keys}
        changed = frozen.updated(changes)
        assert len({*map(id, frozen._chunks)} - {*map(id, changed._chunks)}) <= len(changes)
        assert max(map(len, changed._chunks)) < 4
        versions.append((changed, {key: value for key, value in (model | changes).items() if value}))
    for frozen, model in versions:
        assert (len(frozen), list(frozen.items())) == (len(model), sorted(model.items()))


def test_asyncio(endpoint_of_either, writer):
    async def follow():
        async with aio.Client([endpoint_of_either]) as client, client.cache("c/") as cache:
            await cache.wait((await client.put("c/a", "1")).header.revision, timeout=BOUND_S)
            return dict(cache)

    assert asyncio.run(follow()) == {b"c/a": b"1"}


@pytest.mark.slow
def test_it_survives_a_failover_and_is_stale_without_a_majority():
    with Cluster(3) as cluster:
        client = cluster.client(timeout=BOUND_S)
        with client.cache("c/", stale_after=0.3) as cache:
            first = cluster.leader
            first.kill()
            assert cache.wait(client.put("c/a", "1").header.revision, timeout=BOUND_S) == {b"c/a": b"1"}
            cluster.leader.kill()
            while not cache.is_stale:
                cluster.thread.wait(trio.lowlevel.checkpoint)
            assert cache == {b"c/a": b"1"}
            first.start()
            assert cache.wait(client.put("c/a", "2").header.revision, timeout=BOUND_S) == {b"c/a": b"2"}
            while cache.is_stale:
                client.get("c/a")


def test_a_child_starts_from_its_parents_values_in_an_outage(monkeypatch):
    with Cluster() as cluster, sync.Client(cluster.endpoints, timeout=1) as client:
        client.put("c/a", "1", timeout=BOUND_S)
        with client.cache("c/") as cache, monkeypatch.context() as forked:
            cluster.members[0].kill()
            forked.setattr("os.getpid", lambda: -1)
            assert (cache["c/a"], cache.is_stale) == (b"1", True)
            forked.undo()
            cluster.members[0].start()
            forked.setattr("os.getpid", lambda: -1)
            revision = client.put("c/a", "2", timeout=BOUND_S).header.revision
            assert cache.wait(revision, timeout=BOUND_S) == {b"c/a": b"2"}
            client.close()


def test_a_closed_cache_does_not_wait(writer):
    with writer.cache("c/") as cache:
        pass
    with pytest.raises(ClientClosed):
        cache.wait(cache.revision + 1)
