"""The calls of Kubernetes' API server, against three nodes and against a proxy in front of them."""

from collections.abc import AsyncIterator
from itertools import count

import pytest
import trio

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.settings.configuration import load
from raftd.testing import Cluster
from tests.e2e.kubernetes.api_server import ApiServer, WatchCache

PODS, LEASES = "/registry/pods/", "/registry/leases/"


@pytest.fixture(params=["nodes", "proxy"])
async def server(etcd_cluster: Cluster, request: pytest.FixtureRequest) -> AsyncIterator[ApiServer]:
    if request.param == "nodes":
        yield ApiServer(etcd_cluster.endpoints)
        return
    flags = ["--endpoints", ",".join(etcd_cluster.endpoints), "--listen-addr", "127.0.0.1:0"]
    async with trio.open_nursery() as nursery:
        process = Daemon({})
        configuration = load(ProxyConfiguration, "proxyd", "0", "", flags, {})
        port = await nursery.start(proxyd.run, configuration, process)
        yield ApiServer([f"127.0.0.1:{port}"])
        process.shutdown_requested.set()


@pytest.mark.sample(first=1)
async def test_an_update_needs_the_current_revision(server: ApiServer) -> None:
    created = await server.write(PODS + "a", "1")
    assert created.succeeded
    again = await server.write(PODS + "a", "other")
    (found,) = again.responses[0].response_range.kvs
    assert (again.succeeded, found.value, found.mod_revision) == (False, b"1", created.header.revision)
    updated = await server.write(PODS + "a", "2", found.mod_revision)
    assert updated.succeeded
    assert updated.responses[0].response_put.header.revision == updated.header.revision
    refused = await server.delete(PODS + "a", found.mod_revision)
    assert (refused.succeeded, refused.responses[0].response_range.kvs[0].value) == (False, b"2")
    deleted = await server.delete(PODS + "a", updated.header.revision)
    assert (deleted.succeeded, deleted.responses[0].response_delete_range.deleted) == (True, 1)
    gone = await server.write(PODS + "a", "3", updated.header.revision)
    assert (gone.succeeded, len(gone.responses[0].response_range.kvs)) == (False, 0)


@pytest.mark.sample(first=1)
async def test_pages_show_one_revision(server: ApiServer) -> None:
    """Objects come and go while a client reads. `count` says how many are left."""
    for number in range(10):
        await server.write(f"{PODS}{number}", "old")
    page = await server.page(PODS, limit=4)
    revision, seen, left = page.header.revision, list(page.kvs), [page.count]
    while page.more:
        last = seen[-1]
        await server.delete(last.key.decode(), last.mod_revision)
        await server.write(f"{PODS}{last.key[-1:].decode()}-new", "new")
        page = await server.page(PODS, limit=4, revision=revision, after=last.key)
        seen += page.kvs
        left.append(page.count)
    assert [(kv.key, kv.value) for kv in seen] == [(f"{PODS}{it}".encode(), b"old") for it in range(10)]
    assert left == [10, 6, 2]


@pytest.mark.slow
async def test_a_list_that_a_compaction_has_overtaken(server: ApiServer) -> None:
    """The client is told, and starts over. Of several API servers one compacts in each round."""
    for number in range(4):
        await server.write(f"{PODS}{number}", "1")
    page = await server.page(PODS, limit=2)
    last = await server.write(PODS + "4", "1")
    assert await server.compact(0, 0) == 1
    assert await server.compact(0, last.header.revision) == 1, "another one has begun this round"
    assert (await server.page(PODS, limit=2, revision=page.header.revision)).more
    assert await server.compact(1, last.header.revision) == 2
    with pytest.raises(Status) as raised:
        await server.page(PODS, limit=2, revision=page.header.revision, after=page.kvs[-1].key)
    assert (raised.value.code, raised.value.text) == errors.COMPACTED


@pytest.mark.slow
async def test_consistent_lists_from_the_cache(server: ApiServer, etcd_cluster: Cluster) -> None:
    """While objects change, and the leader is killed and comes back: each list is what the store had at its
    revision, and has all that had been written before it was asked for."""
    cache = WatchCache(server, [PODS, LEASES])

    async def write(prefix: str) -> None:
        for number in count():
            key = f"{prefix}{number % 7}"
            present = (await server.page(key)).kvs
            revision = present[0].mod_revision if present else 0
            if number % 3 or not revision:
                await server.write(key, str(number), revision)
            else:
                await server.delete(key, revision)

    async def compare_lists(times: int) -> None:
        for _ in range(times):
            for prefix in (PODS, LEASES):
                revision, objects = await cache.list(prefix)
                stored = await server.page(prefix, revision=revision)
                assert objects == {kv.key: (kv.mod_revision, kv.value) for kv in stored.kvs}

    async with trio.open_nursery() as nursery:
        await nursery.start(cache.run)
        for prefix in (PODS, PODS, LEASES):
            nursery.start_soon(write, prefix)
        await compare_lists(6)
        for _ in range(2):
            killed = etcd_cluster.leader
            async with trio.open_nursery() as meanwhile:
                meanwhile.start_soon(trio.to_thread.run_sync, killed.kill)
                await compare_lists(6)
            await trio.to_thread.run_sync(killed.start)
        nursery.cancel_scope.cancel()
