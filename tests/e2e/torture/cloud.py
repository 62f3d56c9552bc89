"""A cluster with default timers on a cloud's links and volumes: `python -m tests.e2e.torture.cloud MINUTES`.

Packets take 2 ms and 1 % of them are lost, syncs take 5 ms, and each minute one disk pauses for a second. The
run fails if a client of the proxy sees an error, or the leader changes although its own disk has not paused.
"""

import sys
import tempfile
from collections import Counter
from itertools import count, cycle, permutations
from pathlib import Path

import trio

from bench.clusters import netns
from bench.clusters.booting import booted
from clientctl import Client
from clientctl.connection.link import KV
from clientctl.errors import KeyValueError
from clientctl.requests import put_request, range_request
from raftd.shared.errors import Status
from tests.e2e.torture.hardware import Hardware, build_library
from tests.e2e.torture.links import HUB, Links
from tests.e2e.torture.run import interrupt_on_signals

DELAY_S, LOSS_PERCENT, SYNC_US = 0.002, 1, 5000
PAUSE_S, PAUSE_EVERY_S = 1.0, 60.0
CLIENTS, THINK_S, TIMEOUT_S = 16, 0.1, 5.0


async def write_and_read(put, get, key, counts):
    for number in count():
        try:
            await put(key, b"%d" % number)
            counts["stale reads" if await get(key) != b"%d" % number else "calls"] += 2
        except (KeyValueError, Status) as error:
            counts[f"error: {error}"] += 1
        await trio.sleep(THINK_S)


async def load(cluster, counts):
    """Half of the clients use the library, and half etcd's unary calls."""
    (proxy,) = cluster.endpoints
    async with Client([proxy], tls=cluster.record.tls) as client, cluster.dial(proxy) as stock:

        async def get(key):
            return (await client.get(key)).kvs[0].value

        async def stock_put(key, value):
            await stock.unary(KV["Put"], put_request(key, value), timeout=TIMEOUT_S)

        async def stock_get(key):
            return (await stock.unary(KV["Range"], range_request(key), timeout=TIMEOUT_S)).kvs[0].value

        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                calls = (client.put, get) if number % 2 else (stock_put, stock_get)
                nursery.start_soon(write_and_read, *calls, b"key %d" % number, counts)


async def leader_and_term(cluster):
    leader = await cluster.until_steady(60, sys.maxsize)
    return leader, max(status.raftTerm for status in (await cluster.statuses()).values())


async def pause_disks(cluster, disks, minutes, counts):
    leader, term = await leader_and_term(cluster)
    for _, victim in zip(range(minutes), cycle(disks)):
        await trio.sleep(PAUSE_EVERY_S - 5 * PAUSE_S)
        counts["needless elections"] += (await leader_and_term(cluster))[1] - term
        leader, term = await leader_and_term(cluster)
        disks[victim].controls.sync_hangs = 1
        await trio.sleep(PAUSE_S)
        disks[victim].controls.sync_hangs = 0
        await trio.sleep(4 * PAUSE_S)
        kind = "elections after the leader's pause" if victim == leader else "needless elections"
        before = term
        leader, term = await leader_and_term(cluster)
        counts[kind] += term - before
        print(f"{victim} has paused, {leader} leads: {dict(counts)}", flush=True)


async def run(network, folder, minutes):
    record, library, links, counts = network.plan(folder, 1), build_library(folder), Links(network), Counter()
    disks = {node.name: Hardware(library, Path(node.data_dir)) for node in record.nodes}
    prefixes = {name: (*network.prefixes[name], *disk.prefix) for name, disk in disks.items()}
    async with (
        booted(record, prefixes) as cluster,
        trio.open_nursery() as nursery,
        links.delaying(disks, lambda: [DELAY_S]),
        links.dropping(permutations([HUB, *disks], 2), f"numgen random mod 100 < {LOSS_PERCENT}"),
    ):
        nursery.start_soon(links.delay_line.run)
        for disk in disks.values():
            disk.controls.sync_delay_us = SYNC_US
        nursery.start_soon(load, cluster, counts)
        await pause_disks(cluster, disks, minutes, counts)
        nursery.cancel_scope.cancel()
    return +counts


def main(minutes="10"):
    interrupt_on_signals()
    with tempfile.TemporaryDirectory() as folder, netns.network(3) as network:
        counts = trio.run(run, network, Path(folder).resolve(), int(minutes))
    sys.exit(not counts["calls"] or bool(set(counts) - {"calls", "elections after the leader's pause"}))


if __name__ == "__main__":
    main(*sys.argv[1:])
