"""Brings about the rows of `tests.harness.service.table` on a real cluster, one after the other."""

import signal
import ssl
from collections.abc import Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random

import h11
import trio

from clientctl.connection.link import dialling
from raftd.duties.lease_countdown import RENEWAL_WINDOW_MS
from tests.e2e.torture.cluster import Cluster, waiting_for
from tests.e2e.torture.faults.fault import Fault, Scene, Target
from tests.e2e.torture.machine import stop
from tests.e2e.torture.nemesis import named
from tests.e2e.torture.report import Span
from tests.e2e.torture.saturation import saturate
from tests.harness.service.clients import PAUSE_S, SteadyClients
from tests.harness.service.table import Situation, time_to_judge_s
from tests.harness.service.waits import judge
from tests.support.http import get

NODE_FLAGS = ("--auto-compaction-retention", "20s")
TARGETS = (Target.FOLLOWER, Target.LEADER, Target.ALL)
SAME_AS_A_KILL = ("power-loss", "power-loss-in-recovery", "lying-disk")
"""These differ from a kill only in the data that they lose, and the machines of this run lose none."""
WINDOW_S = RENEWAL_WINDOW_MS / 1000
CATCH_UP_S = 2.0
"""The time after a fault is watched for this long at least, and until all clients are served."""
ROLLING_RESTART_MS = 1000
DAY_S = 86_400


async def check_service(
    cluster: Cluster, faults: Sequence[str], seed: int, load_program: str, proxy: str
) -> None:
    nodes, tls = {node.name: node.address for node in cluster.nodes}, cluster.tls
    context = ssl.create_default_context(cafile=tls.cacert)
    context.load_cert_chain(tls.cert, tls.key)
    clients = SteadyClients(
        *(nodes, list(nodes), proxy, dialling(tls)),
        *(partial(_is_ready, context), cluster.report.now, int(WINDOW_S / PAUSE_S) + 1),
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(clients.run)
        aged_at = trio.current_time() + WINDOW_S  # from then on, renewing the long leases takes checkpoints
        async with _at_full_load(cluster, load_program) if load_program else nullcontext():
            await trio.sleep_until(max(aged_at, trio.current_time() + CATCH_UP_S))
            for fault, target in (row for name in faults for row in named(name)):
                if target in TARGETS and fault.name not in SAME_AS_A_KILL:
                    await _check_row(cluster, clients, fault, target, Random(f"{seed} {fault.name}"))
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def _at_full_load(cluster: Cluster, load_program: str):
    await _restart_in_turn(cluster, load_program)
    async with trio.open_nursery() as nursery:
        end_load = await nursery.start(saturate, cluster, load_program, DAY_S)
        yield
        end_load()


async def _restart_in_turn(cluster: Cluster, load_program: str) -> None:
    """A rolling restart at full load must fail none of the load's calls, and delay none for long."""

    async def restart_all() -> None:
        for node in sorted(cluster.nodes, key=lambda it: it is cluster.leader):
            await trio.sleep(CATCH_UP_S)
            await stop([node], signal.SIGTERM)
            node.start()
            await cluster.until_whole()

    report = cluster.report
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart_all)
        while nursery.child_tasks:
            figures = await saturate(cluster, load_program, WINDOW_S)
            errors, longest_ms = figures["errors"] or "no errors", figures["max_ms"]
            rate = f"{figures['ops_per_s']:.0f} calls a second"
            report.remarks.append(f"rolling restart: {rate}, {errors}, the longest took {longest_ms:.0f} ms")
            report.say(report.remarks[-1])
            if figures["errors"] or longest_ms > ROLLING_RESTART_MS:
                report.problems.append(report.remarks[-1])


async def _is_ready(context: ssl.SSLContext, address: str) -> bool:
    try:
        return (await get(address, "/readyz", tls=context)).status == 200
    except h11.RemoteProtocolError:
        return False


async def _check_row(
    cluster: Cluster, clients: SteadyClients, fault: Fault, target: Target, random: Random
) -> None:
    report, victims, row = cluster.report, target.choose(cluster, random), f"{fault.name}:{target.value}"
    names, is_spared = [it.name for it in victims], target is not Target.ALL or target in fault.tolerated
    during = Situation(
        fault.effect, frozenset(names), cluster.leader in victims, is_spared, fault.sync_s, fault.recurs
    )._replace(reboots=fault.reboots, lags=fault.lags)
    hold_s = max(time_to_judge_s(during, [it.name for it in cluster.nodes]), 0 if is_spared else fault.last_s)
    clients.prepare_for(during)
    report.say(f"{row} strikes {' '.join(names)}")
    start, scene = report.now(), Scene(cluster, victims, random)
    async with asynccontextmanager(fault.act)(scene):
        await trio.sleep(max(CATCH_UP_S, start + hold_s - report.now()))
        held_until = report.now()
    healed_at = held_until if fault.reboots else report.now()  # the reboot belongs to the time after
    during = during._replace(struck=during.struck | {it.name for it in scene.also_struck})
    report.say(f"{row} is healed")
    report.faults.append(Span(row, names, start, healed_at))
    waits = judge(row, during, start, healed_at, clients.attempts)
    try:
        await trio.sleep(CATCH_UP_S)
        with waiting_for("all steady clients to be served"):
            while not clients.are_all_served_since(healed_at):
                await trio.sleep(PAUSE_S)
        await cluster.until_whole()
    finally:
        waits += judge(
            f"after {row}", during._replace(is_over=True), healed_at, report.now(), clients.attempts
        )
        report.waits += waits
        for problem in filter(None, (wait.problem for wait in waits)):
            report.say(problem)
            report.problems.append(problem)
