"""Faults injected while a control plane runs: the cluster's processes fail one at a time, and come back."""

import os
import shutil
import signal
from collections.abc import Awaitable, Callable
from itertools import cycle

import trio

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.commands import run_python
from tests.support.waiting import BOUND_S

AWAY_S = 2.0
PAUSE_S = 3.0


async def kill_leader(cluster: LocalCluster) -> None:
    await _kill(cluster, await cluster.leader())


async def freeze_leader(cluster: LocalCluster) -> None:
    await _freeze(cluster, await cluster.leader())


async def kill_proxy(cluster: LocalCluster) -> None:
    await _kill(cluster, "p1")


async def freeze_proxy(cluster: LocalCluster) -> None:
    await _freeze(cluster, "p1")


async def replace_follower(cluster: LocalCluster) -> None:
    """Its disk is lost."""
    leader = await cluster.leader()
    name = next(name for name in cluster.names if name != leader)
    await cluster.kill(name)
    shutil.rmtree(cluster.record.node(name).data_dir)
    tls = cluster.record.tls
    files = [] if tls is None else ["--cacert", tls.cacert, "--cert", tls.cert, "--key", tls.key]
    endpoint = cluster.process(leader).client_url
    replaced = await run_python("clientctl", "--endpoints", endpoint, *files, "member", "replace", name)
    assert replaced.status == 0, replaced
    await cluster.restart(name)


FAULTS = (kill_leader, freeze_leader, kill_proxy, freeze_proxy, replace_follower)


async def happen(cluster: LocalCluster, told: Callable[[str], None]) -> None:
    """Inject faults one after another until cancelled, healing each before the next."""
    faults: cycle[Callable[[LocalCluster], Awaitable[None]]] = cycle(FAULTS)
    for fault in faults:
        await trio.sleep(PAUSE_S)
        told(fault.__name__)
        with trio.CancelScope(shield=True), trio.fail_after(BOUND_S):
            await fault(cluster)


async def _kill(cluster: LocalCluster, name: str) -> None:
    await cluster.kill(name)
    await trio.sleep(AWAY_S)
    await cluster.restart(name)


async def _freeze(cluster: LocalCluster, name: str) -> None:
    pid = cluster.process(name).pid
    os.kill(pid, signal.SIGSTOP)
    try:
        await trio.sleep(AWAY_S)
    finally:
        os.kill(pid, signal.SIGCONT)
