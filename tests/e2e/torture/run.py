"""One run from start to verdict. It needs a process of its own, which enters the run's network namespace."""

import shutil
import signal
import sys
import traceback
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from random import Random

import msgspec
import trio

from bench.clusters import netns, process
from bench.clusters.cluster_under_test import ClusterFailed, last_line
from raftd.shared.errors import without_groups
from tests.e2e.torture import ending, nemesis, picture, service
from tests.e2e.torture.cluster import Cluster
from tests.e2e.torture.load import load
from tests.e2e.torture.machine import UntracedMachine
from tests.e2e.torture.report import Report, Summary
from tests.e2e.torture.users import USERS, Users
from tests.e2e.torture.watchers import Watchers
from tests.support.processes.nginx import BEHIND_NGINX, running_nginx

NEEDS = ("root", "ip", "nft", "gcc", "etcdctl")
CLEANUP_S = 30.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Faults last for `seconds`; with 0, until each has had its turn. `rate` is calls per second.
    `earlier` names the release of one member, if that is not this one.

    `check` is "answers" or "service". The service is checked on the servers of `packages`, and beside the
    load of the program `load`, if given. With `nginx`, the proxy's clients come through NGINX."""

    seed: int
    nodes: int
    faults: tuple[str, ...]
    seconds: float
    rate: float
    election_timeout_ms: int
    users: bool = True
    earlier: str = ""
    check: str = "answers"
    packages: str = ""
    load: str = ""
    nginx: bool = False

    def __str__(self) -> str:
        return f"seed {self.seed}, {self.nodes} nodes" + (f", n1 of {self.earlier}" if self.earlier else "")


async def run(plan: Plan, folder: Path) -> Summary:
    """Do a run in another process. It replaces `folder`."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    log, arguments = folder / "run.log", (msgspec.json.encode(plan).decode(), str(folder.resolve()))
    child = process.start([sys.executable, "-m", "tests.e2e.torture.run", *arguments], log)
    try:
        status = await process.wait(child)
    finally:
        await process.stop(child, CLEANUP_S)
    if status:
        return Summary([f"no verdict: the run {process.how_it_ended(status)}: {last_line(log)}"])
    return Summary.read(folder)


async def _torture(plan: Plan, cluster: Cluster) -> None:
    report = cluster.report
    watchers = Watchers(report, Random(plan.seed))
    async with cluster.running(), trio.open_nursery() as nursery:
        users = Users(cluster, Random(plan.seed))
        if plan.users:
            await users.enable()
        nursery.start_soon(watchers.witness, cluster.operator)
        async with load(cluster, watchers, plan.seed, plan.rate, USERS if plan.users else ()) as clients:
            if plan.users:
                clients.start_soon(users.keep_changing)
            begun = report.now()
            for number, episode in enumerate(nemesis.episodes(plan.seed, plan.faults), 1):
                await nemesis.play(cluster, episode)
                seconds = report.counts["seconds of faults"] = int(report.now() - begun)
                if seconds >= plan.seconds if plan.seconds else number == len(plan.faults):
                    break
        await ending.settle(cluster, watchers)
        nursery.cancel_scope.cancel()


async def _observe(plan: Plan, cluster: Cluster) -> None:
    async with cluster.running():
        if plan.users:
            await Users(cluster, Random(plan.seed)).enable()
        addresses = [proxy.address for proxy in cluster.proxies]
        with running_nginx(addresses) if plan.nginx else nullcontext(cluster.proxies[0]) as front:
            await service.check_service(cluster, plan.faults, plan.seed, plan.load, front.address)


def _cluster_for(plan: Plan, network: netns.Network, report: Report) -> Cluster:
    if plan.check == "answers":
        return Cluster(network, report, plan.election_timeout_ms, plan.earlier)
    flags = service.NODE_FLAGS
    packages = Path(plan.packages) if plan.packages else None
    return Cluster(
        network,
        report,
        plan.election_timeout_ms,
        packages=packages,
        node_flags=flags,
        proxy_flags=BEHIND_NGINX if plan.nginx else (),
        kind=UntracedMachine,
    )


async def _run_and_judge(plan: Plan, network: netns.Network, report: Report) -> None:
    cluster = _cluster_for(plan, network, report)
    try:
        await (_torture if plan.check == "answers" else _observe)(plan, cluster)
    except Exception as error:
        cause = without_groups(error)
        if not isinstance(cause, ClusterFailed):
            traceback.print_exc()
        report.problems.append(repr(cause))
    else:
        ending.judge_history(report)
    ending.judge_logs(cluster)
    report.counts["frames delayed"] = cluster.links.delay_line.frames
    names = [machine.name for machine in cluster.machines]
    (report.folder / "picture.svg").write_text(picture.draw(report, str(plan), names))
    for machine in cluster.machines:
        machine.log.rename(report.folder / machine.log.name)
    if not report.problems or plan.check != "answers":
        shutil.rmtree(cluster.folder)


def interrupt_on_signals() -> None:
    """Let SIGINT and SIGTERM raise KeyboardInterrupt, so that processes and namespaces are removed."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))


def main(encoded_plan: str, folder: str) -> None:
    interrupt_on_signals()
    plan, report = msgspec.json.decode(encoded_plan, type=Plan), Report(Path(folder))
    report.say(str(plan))
    with netns.network(plan.nodes) as network:
        trio.run(_run_and_judge, plan, network, report)
    report.write()


if __name__ == "__main__":
    main(*sys.argv[1:])
