"""Compacts a cluster's history at regular intervals while a load runs, as a production cluster does."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from clientctl.connection.link import KV, Link
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import CompactionRequest, PutRequest


@dataclass(slots=True)
class Compactions:
    """The results of the compactions during a run. `catch_up_s` is how long the cluster needed after the load
    to remove all remaining old versions."""

    count: int = 0
    catch_up_s: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)


@asynccontextmanager
async def compacting(cluster: ClusterUnderTest) -> AsyncIterator[Compactions]:
    """While the block runs, regularly compact everything that is older than one interval.

    The whole history is also removed before and after the block, so that no run pays for the versions of
    another. Raises ClusterFailed if that fails.
    """
    done = Compactions()
    async with cluster.dial(cluster.node_endpoints[0]) as link:
        await _remove_history(link)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_keep_compacting, link, done)
            yield done
            nursery.cancel_scope.cancel()
        began = trio.current_time()
        await _remove_history(link)
        done.catch_up_s = trio.current_time() - began


async def _keep_compacting(link: Link, done: Compactions) -> None:
    while True:
        due = trio.current_time() + config.COMPACTION_INTERVAL_S
        try:
            revision = await _new_revision(link)
            await trio.sleep_until(due)
            request = CompactionRequest(revision=revision)
            await link.unary(KV["Compact"], request, timeout=config.COMPACTION_TIMEOUT_S)
            done.count += 1
        except Status as status:
            done.errors[f"compaction failed: {status}"] += 1
            await trio.sleep_until(due)


async def _remove_history(link: Link) -> None:
    try:
        request = CompactionRequest(revision=await _new_revision(link), physical=True)
        await link.unary(KV["Compact"], request, timeout=config.COMPACTION_TIMEOUT_S)
    except Status as status:
        raise ClusterFailed(f"cannot compact the cluster's history: {status}") from None


async def _new_revision(link: Link) -> int:
    """Write a key and return its revision. The current revision may have been compacted already."""
    reply = await link.unary(KV["Put"], PutRequest(key=b"compaction"), timeout=config.OPERATION_TIMEOUT_S)
    revision: int = reply.header.revision
    return revision
