"""The comparison itself: runs each workload on each way to each cluster, round by round.

Every round runs each workload once on every way, one after the other, so that a disturbance of the machine
disturbs all of them.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterUnderTest, address
from bench.generator.connections import check_endpoints, fill
from bench.generator.peer_load import PeerLoad
from bench.generator.processes import generate
from bench.generator.workload import Consistency, Operation, Protocol, Workload
from bench.results.document import load_figures
from bench.results.progress import Course
from bench.results.usage import Usage, usage

WayName = Literal["proxy", "leader", "stock", "etcd"]


@dataclass(frozen=True, slots=True)
class AccessPath:
    """A way for operations to reach a cluster. `stock` means etcd's plain calls, which a compiled client can
    use too."""

    name: WayName
    title: str
    stock: bool

    @property
    def protocol(self) -> Protocol:
        return "etcd" if self.stock else "session"


WAYS = (
    AccessPath("proxy", "raftd via proxyd", stock=False),
    AccessPath("leader", "raftd, straight to the leader", stock=False),
    AccessPath("stock", "raftd via proxyd, stock client", stock=True),
    AccessPath("etcd", "etcd", stock=True),
)


@dataclass(frozen=True, slots=True)
class Task:
    """One row of the comparison. With `share_of_peer` it is an open loop, at this share of the greatest rate
    of puts that the peer reached in the same round: all get the same work, and latency compares."""

    operation: Operation
    consistency: Consistency
    clients: int
    share_of_peer: float | None = None
    stock_operation: str = ""
    """An operation that only a compiled client knows, by the name that etcdload has for it."""

    @property
    def name(self) -> str:
        if self.share_of_peer is not None:
            return f"{self.what} at {self.share_of_peer:.0%} of etcd's maximum"
        return f"{self.what}, {self.clients:,} client{'s' * (self.clients != 1)}"

    @property
    def what(self) -> str:
        if self.stock_operation:
            return STOCK_OPERATIONS[self.stock_operation]
        return "put" if self.operation == "put" else f"{self.consistency} get"

    def goes(self, way: AccessPath) -> bool:
        """Our unary calls are no match for half of etcd's rate: in an open loop all would be late."""
        if self.stock_operation:
            return way.stock
        return self.share_of_peer is None or way.name != "stock"


STOCK_OPERATIONS: Final = {
    "update": "update if unchanged, else get",
    "create": "create if absent",
    "leased": "put with a lease",
    "prev": "put that returns the old value",
    "range": "range of 100 keys",
    "delete": "delete",
}
"""What programs send beside puts and gets, by etcdload's names."""
PUTS = tuple(Task("put", "linearizable", clients) for clients in (1, 64, 256, 1000))
EQUAL_RATE = Task("put", "linearizable", config.COMPARE_OPEN_CLIENTS, share_of_peer=0.5)


def tasks(quick: bool, peer_load: PeerLoad | None = None) -> list[Task]:
    read_clients = (64, 256) if quick else (1, 64, 256)
    consistencies: tuple[Consistency, ...] = ("linearizable", "serializable")
    gets = [Task("get", kind, clients) for kind in consistencies for clients in read_clients]
    others = [
        Task("put", "linearizable", clients, stock_operation=name)
        for name in STOCK_OPERATIONS
        for clients in ((64,) if quick else (1, 64, 256))
        if peer_load is not None and peer_load.knows_operations
    ]
    return [*PUTS, EQUAL_RATE, *gets, *others]


@dataclass(slots=True)
class Comparison:
    """Both clusters, running. `course` shows what is going on."""

    ours: ClusterUnderTest
    peer: ClusterUnderTest
    peer_load: PeerLoad | None
    seconds: float
    warmup_s: float
    processes: int
    course: Course

    async def prepare(self) -> None:
        """Write the keys that are read later. Raises NoServer."""
        for way in (WAYS[0], WAYS[-1]):
            workload = await self._workload(way, Task("get", "linearizable", 1))
            await check_endpoints(workload)
            await fill(workload)

    async def idle(self) -> dict[str, float]:
        """Measure how much of one core each cluster uses when nobody asks it anything."""
        subjects = {"proxy": self.ours, "etcd": self.peer}
        before = {name: usage(subject.pids).cpu_s for name, subject in subjects.items()}
        await trio.sleep(config.COMPARE_IDLE_S)
        return {
            name: round((usage(subject.pids).cpu_s - before[name]) / config.COMPARE_IDLE_S, 4)
            for name, subject in subjects.items()
        }

    async def rounds(
        self, rounds: int, chosen: list[Task], runs: list[dict[str, Any]], stop: trio.Event
    ) -> None:
        """Add all runs to `runs`, in the order in which they take place; `stop` ends it after the present
        one. Raises LoadFailed, ClusterFailed."""
        for number, task, way in order(rounds, chosen):
            if stop.is_set():
                break
            length_s = run_length_s(way, self.seconds, self.warmup_s, self.peer_load)
            self.course.step(f"round {number}/{rounds}: {task.name}: {way.title}", length_s)
            for figures in await self._run(way, task, rate_for(task, number, runs)):
                runs.append(
                    {"round": number, "task": task.name, "what": task.what, "clients": task.clients}
                    | {"way": way.name, **figures}
                )

    async def _run(self, way: AccessPath, task: Task, rate: float | None) -> list[dict[str, Any]]:
        """Run with our generator, and for stock clients with the compiled one too."""
        workload = await self._workload(way, task, rate)
        subject = self._subject(way)

        def look() -> Usage:
            return usage(subject.pids)

        outcomes: list[dict[str, Any]] = []
        expected_ops_per_s = 0.0
        if not task.stock_operation:
            await trio.sleep(config.COMPARE_PAUSE_S)
            processes = min(self.processes, task.clients)
            result = await generate(workload, processes, look=look, on_interval=self.course.take)
            figures = load_figures(result)
            generator = figures.pop("generator")
            figures |= {name: generator[name] for name in ("cpu_shares", "wait_shares")}
            figures |= _used(result.before, result.after, result.recording.completed_in_window)
            outcomes.append(
                {"generator": "python", "limited": result.limited_by_generator, "rate": rate, **figures}
            )
            expected_ops_per_s = figures["ops_per_s"]
        if way.stock and self.peer_load is not None and self.peer_load.can(workload):
            await trio.sleep(config.COMPARE_PAUSE_S)
            before = look()
            compiled = await self.peer_load.run(
                workload, expected_ops_per_s, peer=subject is self.peer, operation=task.stock_operation
            )
            outcomes.append(
                {
                    "generator": "compiled",
                    "limited": False,
                    "rate": rate,
                    "operations": compiled.operations,
                    "ops_per_s": round(compiled.ops_per_s, 3),
                    "latency_ms": compiled.latency_ms,
                    "errors": compiled.errors,
                    **_used(before, look(), compiled.operations),
                }
            )
        return outcomes

    def _subject(self, way: AccessPath) -> ClusterUnderTest:
        return self.peer if way.name == "etcd" else self.ours

    async def _workload(self, way: AccessPath, task: Task, rate: float | None = None) -> Workload:
        subject = self._subject(way)
        endpoints = subject.endpoints
        if way.name == "leader" or (way.name == "etcd" and task.operation == "put"):
            # A follower would have to pass each write on: etcd gets its better way.
            leader = await subject.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
            endpoints = (address(subject.record.node(leader)),)
        processes = min(self.processes, task.clients)
        connections = processes
        if way.stock:
            connections = min(task.clients, max(processes, config.COMPARE_CONNECTIONS_MAX))
        return Workload(
            task.operation,
            endpoints,
            protocol=way.protocol,
            clients=task.clients,
            connections=connections,
            seconds=self.seconds,
            rate=rate,
            value_size=config.COMPARE_VALUE_BYTES,
            key_space=config.COMPARE_KEY_SPACE,
            consistency=task.consistency,
            warmup_s=self.warmup_s,
            timeout_s=config.OPERATION_TIMEOUT_S,
        )


def order(rounds: int, chosen: list[Task]) -> Iterator[tuple[int, Task, AccessPath]]:
    """Every run, with the number of its round."""
    for number in range(1, rounds + 1):
        for task in chosen:
            # Nobody always comes first, or always after the same one.
            shift = number % len(WAYS)
            for way in WAYS[shift:] + WAYS[:shift]:
                if task.goes(way):
                    yield number, task, way


def run_length_s(way: AccessPath, seconds: float, warmup_s: float, peer_load: PeerLoad | None) -> float:
    """Return about how long one run takes, to estimate the remaining time."""
    length = warmup_s + seconds + config.COMPARE_RUN_EXTRA_S
    return length + (seconds + config.COMPARE_PAUSE_S if way.stock and peer_load is not None else 0.0)


def rate_for(task: Task, round_number: int, runs: list[dict[str, Any]]) -> float | None:
    """Return operations per second; None for a closed loop."""
    if task.share_of_peer is None:
        return None
    greatest = max(
        (
            float(run["ops_per_s"])
            for run in runs
            if (run["round"], run["way"], run["what"]) == (round_number, "etcd", task.what)
            and run["rate"] is None
        ),
        default=0.0,
    )
    return max(1.0, round(task.share_of_peer * greatest))


def _used(before: Usage, after: Usage, operations: int) -> dict[str, Any]:
    cpu_s = after.cpu_s - before.cpu_s
    machine_s = after.machine_s - before.machine_s
    return {
        "cpu_s_per_1000": round(1000 * cpu_s / operations, 6) if operations else None,
        "resident_bytes": after.resident_bytes,
        "anonymous_bytes": after.anonymous_bytes,
        "machine_busy": round((after.machine_busy_s - before.machine_busy_s) / machine_s, 3)
        if machine_s
        else None,
    }


def titles() -> Mapping[str, str]:
    return {way.name: way.title for way in WAYS}
