"""Counts what each server does for the put of a lone stock client. On an idle machine they hardly vary."""

import json
import os
import time
from bisect import bisect
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import quantiles
from typing import Final, NamedTuple

import trio

from bench import config
from bench.clusters import call_recorder
from bench.clusters.call_recorder import Recording
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord
from bench.clusters.usage import context_switches
from clientctl.connection.link import KV, Link
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import PutRequest

PUTS: Final = 200
VALUE_BYTES: Final = 1000


class Counts(NamedTuple):
    """Of one server, for each put. `calls_before_reply` is the lowest decile, which leaves timers out. It is
    None for a compiled server, whose replies the recorder cannot see."""

    calls: float
    calls_before_reply: float | None
    context_switches: float


class Span(NamedTuple):
    sent_at: float
    answered_at: float


def with_recorders(record: ClusterRecord) -> ClusterRecord:
    """Return the same cluster, with servers whose calls `count_lone_put` can count."""

    def argv(server: NodeRecord | ProxyRecord) -> tuple[str, ...]:
        module = server.argv.index("-m") + 1
        return (*server.argv[:module], call_recorder.__name__, str(_file_of(server)), *server.argv[module:])

    nodes = tuple(replace(node, argv=argv(node)) for node in record.nodes)
    return replace(
        record, nodes=nodes, proxies=tuple(replace(proxy, argv=argv(proxy)) for proxy in record.proxies)
    )


async def count_lone_put(cluster: ClusterUnderTest) -> dict[str, Counts]:
    """Put through the first proxy, and return the counts by server. Raises ClusterFailed."""
    servers: list[NodeRecord | ProxyRecord] = [*cluster.record.proxies, *cluster.record.nodes]
    async with cluster.dial(cluster.endpoints[0]) as link:
        await _put_in_turn(link)  # to warm up
        before = {server.pid: context_switches(server.pid) for server in servers}
        await _put_in_turn(link)
        switches = {pid: context_switches(pid) - count for pid, count in before.items()}
        for server in servers:
            os.kill(server.pid, call_recorder.TOGGLE)
        spans = await _put_in_turn(link)
    counts = {}
    for server in servers:
        os.kill(server.pid, call_recorder.TOGGLE)
        counts[server.name] = counts_of(await _recording_of(server), spans, switches[server.pid])
    return counts


def counts_of(recording: Recording, spans: Sequence[Span], switches: int) -> Counts:
    """A server's reply is the last message that it has sent before the client had its answer."""
    calls, sends = recording["calls"], [0.0, *recording["sends"]]
    before_reply = [
        max(0, bisect(calls, sends[bisect(sends, span.answered_at) - 1]) - bisect(calls, span.sent_at))
        for span in spans
    ]
    total = bisect(calls, spans[-1].answered_at) - bisect(calls, spans[0].sent_at)
    lowest_decile = quantiles(before_reply, n=10)[0] if recording["sends"] else None
    return Counts(total / len(spans), lowest_decile, switches / len(spans))


async def _put_in_turn(link: Link) -> list[Span]:
    spans = []
    for number in range(PUTS):
        request, sent_at = PutRequest(key=b"bench/%d" % number, value=bytes(VALUE_BYTES)), time.monotonic()
        try:
            await link.unary(KV["Put"], request, timeout=config.FAILOVER_STEADY_S)
        except Status as failure:
            raise ClusterFailed(f"a put has failed: {failure.text}") from None
        spans.append(Span(sent_at, time.monotonic()))
    return spans


async def _recording_of(server: NodeRecord | ProxyRecord) -> Recording:
    file = trio.Path(_file_of(server))
    with trio.move_on_after(config.FAILOVER_STEADY_S):
        while True:
            with suppress(FileNotFoundError):
                recording: Recording = json.loads(await file.read_text())
                return recording
            await trio.sleep(config.FAILOVER_POLL_S)
    raise ClusterFailed(f"{server.name} has not written its calls")


def _file_of(server: NodeRecord | ProxyRecord) -> Path:
    return Path(server.log).with_suffix(".calls")
