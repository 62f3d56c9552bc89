"""Counts what each server does for one call of a stock client that is its only client.

The servers' timers count too, so the figures rise on a slow or busy machine.
"""

import json
import os
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import trio

from bench import config
from bench.clusters import call_recorder
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord
from bench.clusters.usage import context_switches
from bench.generator.workload import Operation
from clientctl.connection.link import KV, Link
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import PutRequest, RangeRequest

CALLS: Final = 500
VALUE_BYTES: Final = 256
type Server = NodeRecord | ProxyRecord


class Counts(NamedTuple):
    """One server's counts per client call. `most_called` names a Python function."""

    python_calls: float
    context_switches: float
    most_called: str


def with_recorders(record: ClusterRecord) -> ClusterRecord:
    """Return the same cluster, with servers whose calls `count_lone_call` can count."""

    def argv(server: Server) -> tuple[str, ...]:
        module = server.argv.index("-m") + 1
        return (*server.argv[:module], call_recorder.__name__, str(_file_of(server)), *server.argv[module:])

    nodes = tuple(replace(node, argv=argv(node)) for node in record.nodes)
    return replace(
        record, nodes=nodes, proxies=tuple(replace(proxy, argv=argv(proxy)) for proxy in record.proxies)
    )


async def count_lone_call(cluster: ClusterUnderTest, operation: Operation, at: str) -> dict[str, Counts]:
    """Call the server with the address `at`, and return the counts by server. Raises ClusterFailed."""
    servers: list[Server] = [*cluster.record.proxies, *cluster.record.nodes]
    async with cluster.dial(at) as link:
        await _call_sequentially(link, "put")  # to warm up, and to have something to get
        before = {server.pid: context_switches(server.pid) for server in servers}
        await _call_sequentially(link, operation)
        switches = {pid: context_switches(pid) - count for pid, count in before.items()}
        # Count the Python calls in a separate run, because recording them slows the servers down.
        _toggle_recording(servers)
        await _call_sequentially(link, operation)
        _toggle_recording(servers)
    counts = {}
    for server in servers:
        calls = await _take_calls(server)
        most_called = max(calls, key=calls.__getitem__)
        counts[server.name] = Counts(calls.total() / CALLS, switches[server.pid] / CALLS, most_called)
    return counts


def _toggle_recording(servers: list[Server]) -> None:
    for server in servers:
        os.kill(server.pid, call_recorder.TOGGLE)


async def _call_sequentially(link: Link, operation: Operation) -> None:
    for number in range(CALLS):
        key = b"bench/%d" % number
        is_put = operation == "put"
        request = PutRequest(key=key, value=bytes(VALUE_BYTES)) if is_put else RangeRequest(key=key)
        try:
            await link.unary(KV["Put" if is_put else "Range"], request, timeout=config.OPERATION_TIMEOUT_S)
        except Status as failure:
            raise ClusterFailed(f"a {operation} failed: {failure.text}") from None


async def _take_calls(server: Server) -> Counter[str]:
    file = trio.Path(_file_of(server))
    with trio.move_on_after(config.FAILOVER_STEADY_S):
        while True:
            with suppress(FileNotFoundError):
                calls = Counter[str](json.loads(await file.read_text()))
                await file.unlink()
                return calls
            await trio.sleep(config.FAILOVER_POLL_S)
    raise ClusterFailed(f"{server.name} has not written its calls")


def _file_of(server: Server) -> Path:
    return Path(server.log).with_suffix(".calls")
