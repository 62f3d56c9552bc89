"""Runs the comparison: each workload on each access path, round by round.

A round is short, and runs one workload on all access paths back to back, so that a change in the machine's
speed affects them all alike.
"""

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final, Literal

import trio

from bench import config
from bench.clusters import process
from bench.clusters.cluster_under_test import ClusterUnderTest
from bench.clusters.compaction import compacting
from bench.clusters.usage import Usage, usage
from bench.generator.endpoint_check import check_endpoints
from bench.generator.figures import round_figures
from bench.generator.peer_load import PeerLoad, etcdload_key
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, generate
from bench.generator.progress import StepProgress
from bench.generator.workload import Consistency, Operation, Protocol, Workload
from bench.model.compare import Cost, Generated, Round, Run
from clientctl.connection.link import KV, Link
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2

PathName = Literal["proxy", "leader", "stock", "stock-leader", "stock-nodes", "etcd", "third"]
System = Literal["raftd", "etcd", "third"]


@dataclass(frozen=True, slots=True)
class AccessPath:
    """How operations reach a cluster. `stock` means etcd's unary calls, which a compiled client can also
    use."""

    name: PathName
    title: str
    stock: bool
    system: System = "raftd"

    @property
    def protocol(self) -> Protocol:
        return "etcd" if self.stock else "session"


ACCESS_PATHS = (
    AccessPath("proxy", "raftd via proxyd", stock=False),
    AccessPath("leader", "raftd, straight to the leader", stock=False),
    AccessPath("stock", "raftd via proxyd, stock client", stock=True),
    AccessPath("stock-leader", "raftd at the leader, stock client", stock=True),
    AccessPath("stock-nodes", "raftd at all nodes, stock client", stock=True),
    AccessPath("etcd", "etcd", stock=True, system="etcd"),
    AccessPath("third", "the third cluster", stock=True, system="third"),
)


@dataclass(frozen=True, slots=True)
class Task:
    """One row of the comparison. With `share_of_peer`, it is an open loop at that fraction of etcd's best put
    rate in the same round, so that latencies are compared at equal load."""

    operation: Operation
    consistency: Consistency
    clients: int
    share_of_peer: float | None = None
    stock_operation: str = ""
    """The etcdload name of an operation that only a compiled client supports. `operation` then says whether
    it writes."""
    rate: float | None = None
    """The operations per second of an open loop."""
    value_bytes: int = config.COMPARE_VALUE_BYTES
    busy_loops: int = 0
    """Processes that compete with the servers for the CPU."""
    is_production: bool = False
    """True if clients go to all nodes or to the proxy, as untuned clients do, also with etcd."""
    is_compacting: bool = False
    """True for a long run during which the history is compacted. Its clients are not tuned either."""

    @property
    def name(self) -> str:
        if self.is_compacting:
            return f"steady state, {self.clients} writers"
        if self.share_of_peer is not None:
            return f"{self.what} at {self.share_of_peer:.0%} of etcd's maximum"
        clients = f"{self.clients:,} client{'s' * (self.clients != 1)}"
        parts = (
            f"{self.what} of {self.value_bytes // 1000} kB" if self.has_large_values else self.what,
            "" if self.rate and self.clients == config.COMPARE_STEADY_CLIENTS else clients,
            f"{self.rate:,.0f} per second" if self.rate else "",
            f"beside {self.busy_loops} busy loops" if self.busy_loops else "",
        )
        return ", ".join(filter(None, parts))

    @property
    def has_large_values(self) -> bool:
        return self.value_bytes > _USUAL_VALUE_BYTES

    @property
    def prefers_peer_load(self) -> bool:
        """True if the Python generator is left out wherever a compiled one can run."""
        return bool(self.stock_operation) or self.is_production or self.is_compacting

    @property
    def needs_keys(self) -> bool:
        """True if etcdload expects its keys to exist."""
        return (
            self.stock_operation in _OPERATIONS_ON_EXISTING_KEYS
            if self.stock_operation
            else self.operation == "get"
        )

    @property
    def what(self) -> str:
        if self.stock_operation:
            return STOCK_OPERATIONS[self.stock_operation]
        if self.operation == "mixed":
            return "half puts, half gets"
        return "put" if self.operation == "put" else f"{self.consistency} get"

    def runs_on(self, access_path: AccessPath) -> bool:
        """True if this task runs on `access_path`. The open loop skips our unary paths, on which the Python
        generator cannot sustain half of etcd's rate."""
        if self.is_production or self.is_compacting:
            return access_path.stock and access_path.name != "stock-leader"
        if self.stock_operation:
            return access_path.stock
        return self.share_of_peer is None or not access_path.name.startswith("stock")


Step = tuple[int, Task, AccessPath]
"""One run, beginning with the number of its round."""

STOCK_OPERATIONS: Final = {
    "update": "update if unchanged, else get",
    "create": "create if absent",
    "leased": "put with a lease",
    "prev": "put that returns the old value",
    "range": "range of 100 keys",
    "prefix": "list of ten keys",
    "list": "put, then list its prefix",
    "gets": "two gets in a transaction",
    "pop": "add, find the oldest, claim it",
    "stm": "STM on two keys",
    "lock": "take and release a free lock",
    "handover": "hand over a contended lock",
    "keepalive": "renew a lease once",
    "watch": "create and cancel a watch",
    "delete": "delete",
}
"""Common operations other than puts and gets, by their etcdload names."""
_OPERATIONS_ON_EXISTING_KEYS: Final = ("update", "prev", "range", "gets", "stm", "delete")
_FEW_CONTENDERS: Final = 4
"""A lock seldom has more contenders than this, and its rate depends much on their number."""
_READ_ONLY_OPERATIONS: Final = ("range", "prefix", "gets", "keepalive", "watch")


def _stock_task(name: str, clients: int, **fields: Any) -> Task:
    operation: Operation = "get" if name in _READ_ONLY_OPERATIONS else "put"
    return Task(operation, "linearizable", clients, stock_operation=name, **fields)


PUTS = tuple(Task("put", "linearizable", clients) for clients in (1, 64, 256, 1000))
EQUAL_RATE = Task("put", "linearizable", config.COMPARE_OPEN_CLIENTS, share_of_peer=0.5)
STEADY_STATE: Final = Task("put", "linearizable", 64, is_compacting=True)
_USUAL_VALUE_BYTES: Final = 1000
_production = partial(Task, value_bytes=_USUAL_VALUE_BYTES, is_production=True)
_stock_production = partial(_stock_task, value_bytes=_USUAL_VALUE_BYTES, is_production=True)
PRODUCTION: Final = (
    *(
        _production("put", "linearizable", config.COMPARE_STEADY_CLIENTS, rate=rate)
        for rate in (20, 200, 500)
    ),
    _production("get", "linearizable", config.COMPARE_STEADY_CLIENTS, rate=500),
    _stock_production("prefix", config.COMPARE_STEADY_CLIENTS, rate=200),
    _production("put", "linearizable", 1),
    _production("put", "linearizable", 1, busy_loops=6),
    _stock_production("lock", 1),
    _production("get", "serializable", 1),
    _production("get", "linearizable", 64),
    _production("get", "serializable", 64),
    _stock_production("prefix", 64),
    _production("mixed", "linearizable", 64),
    _stock_production("list", 64),
    _stock_production("stm", 64),
    _production("put", "linearizable", 64),
    _production("put", "linearizable", 64, is_compacting=True),
    _production("put", "linearizable", 32, rate=300, value_bytes=20_000),
    _production("put", "linearizable", 16, value_bytes=100_000),
)
"""The rows of --production. Those that leave much work for the background come last."""
RANDOM_KEYS: Final = (
    Task("put", "linearizable", config.COMPARE_STEADY_CLIENTS, rate=200, is_production=True),
    Task("put", "linearizable", 32, rate=1000, is_production=True),
    Task("put", "linearizable", 64, is_production=True),
)
"""The rows of --random-keys."""


def tasks(quick: bool, peer_load: PeerLoad | None = None) -> list[Task]:
    consistencies: tuple[Consistency, ...] = ("linearizable", "serializable")
    gets = [Task("get", kind, clients) for kind in consistencies for clients in (1, 64, 256)]
    client_counts = (64,) if quick else (1, 64, 256)
    others = [
        _stock_task(name, clients)
        for name in STOCK_OPERATIONS
        for clients in (sorted({*client_counts, _FEW_CONTENDERS}) if name == "handover" else client_counts)
        if peer_load is not None
    ]
    return [*PUTS, EQUAL_RATE, *gets, Task("mixed", "linearizable", 64), *others, STEADY_STATE]


@dataclass(slots=True)
class Comparison:
    """A comparison of running clusters. `peer_load` is the compiled load generator, if there is one."""

    clusters: Mapping[System, ClusterUnderTest]
    peer_load: PeerLoad | None
    seconds: float
    warmup_s: float
    processes: int
    progress: StepProgress
    peer_load_only: bool = False
    compacting_seconds: float = config.COMPARE_COMPACTING_S
    random_keys: int = 0
    """The number of keys, if etcdload chooses them at random."""

    async def prepare(self, value_bytes: int = config.COMPARE_VALUE_BYTES) -> None:
        """Write the keys that are read later. With sites, also put all leaders at the clients' site. Raises
        NoServer, ClusterFailed."""
        for system, cluster in self.clusters.items():
            if cluster.record.relay is not None:
                await cluster.lead_at_first_node()
            access_path = next(path for path in ACCESS_PATHS if path.system == system)
            workload = await self._workload(
                access_path, Task("get", "linearizable", 1, value_bytes=value_bytes)
            )
            await check_endpoints(workload)
            await fill(workload, key_of=etcdload_key if self.random_keys else None)

    async def idle(self) -> dict[str, float]:
        """Measure the fraction of a core that each cluster uses while idle."""
        subjects = {"proxy": self.clusters["raftd"], "etcd": self.clusters["etcd"]}
        before = {name: usage(cluster.pids).cpu_s for name, cluster in subjects.items()}
        await trio.sleep(config.COMPARE_IDLE_S)
        return {
            name: round((usage(cluster.pids).cpu_s - before[name]) / config.COMPARE_IDLE_S, 4)
            for name, cluster in subjects.items()
        }

    def estimate_s(self, task: Task, access_path: AccessPath) -> float:
        """Estimate the duration of one run, for the progress display."""
        has_peer_load = access_path.stock and self.peer_load is not None
        generators = 2 if has_peer_load and not (task.prefers_peer_load or self.peer_load_only) else 1
        return self.warmup_s + generators * self._seconds_of(task) + config.COMPARE_RUN_EXTRA_S

    def _seconds_of(self, task: Task) -> float:
        if task.is_compacting:
            return self.compacting_seconds
        if task.has_large_values and task.rate is None:
            return min(self.seconds, config.COMPARE_LARGE_VALUES_S)
        return self.seconds

    async def rounds(self, steps: Sequence[Step], runs: list[Run], stop: trio.Event) -> None:
        """Run all steps, and append the results to `runs` in order. `stop` ends them after the current run.
        Raises LoadFailed, ClusterFailed."""
        for round_number, task, access_path in steps:
            if stop.is_set():
                break
            length_s = self.estimate_s(task, access_path)
            self.progress.step(f"{task.name}: round {round_number}: {access_path.title}", length_s)
            cluster = self.clusters[access_path.system]
            busy_log = Path(cluster.record.nodes[0].log).with_name("busy.log")
            async with _busy_loops(task.busy_loops, busy_log), _puts_beside(task, cluster):
                rate = rate_for(task, round_number, runs)
                if task.is_compacting:
                    outcomes = [await self._run_compacting(access_path, task)]
                else:
                    outcomes = await self._run(access_path, task, rate, is_first=round_number == 1)
            labels = Round(
                round=round_number,
                task=task.name,
                what=task.what,
                clients=task.clients,
                way=access_path.name,
                rate=rate,
            )
            runs.extend({**labels, **figures, **cost} for figures, cost in outcomes)

    async def _run_compacting(self, access_path: AccessPath, task: Task) -> tuple[Generated, Cost]:
        async with compacting(self.clusters[access_path.system]) as compactions:
            ((figures, cost),) = await self._run(access_path, task, rate=None, is_first=False)
        figures["errors"] |= compactions.errors
        cost["compactions"] = compactions.count
        cost["compaction_catch_up_s"] = round(compactions.catch_up_s, 3)
        return figures, cost

    async def _run(
        self, access_path: AccessPath, task: Task, rate: float | None, *, is_first: bool
    ) -> list[tuple[Generated, Cost]]:
        """Run with our generator, and for stock clients with the compiled one too."""
        workload = await self._workload(access_path, task, rate)
        cluster = self.clusters[access_path.system]

        def sample() -> Usage:
            return usage(cluster.pids)

        outcomes: list[tuple[Generated, Cost]] = []
        peer_load = None
        if access_path.stock and self.peer_load and self.peer_load.can(workload):
            peer_load = self.peer_load
        if task.is_production and peer_load is None:
            raise LoadFailed("--production needs a --peer-load that supports etcdload's -rate flag")
        if peer_load is None or not (task.prefers_peer_load or self.peer_load_only):
            await trio.sleep(config.COMPARE_PAUSE_S)
            processes = min(self.processes, task.clients)
            result = await generate(workload, processes, sample=sample, on_interval=self.progress.take)
            figures = round_figures(result)
            outcomes.append(
                (figures, _cost_between(result.before, result.after, result.recording.completed_in_window))
            )
        if peer_load is not None:
            if task.needs_keys and (is_first or task.operation != "get"):
                await fill(workload, key_of=etcdload_key)
            await trio.sleep(config.COMPARE_PAUSE_S)
            before = sample()
            compiled = await peer_load.run(workload, operation=task.stock_operation)
            figures = {
                "generator": "compiled",
                "limited": False,
                "operations": compiled.operations,
                "ops_per_s": round(compiled.ops_per_s, 3),
                "latency_ms": compiled.latency_ms,
                "errors": compiled.errors,
                "unsent": compiled.unsent,
                "keys_not_found": compiled.keys_not_found,
            }
            outcomes.append((figures, _cost_between(before, sample(), compiled.operations)))
        return outcomes

    async def _workload(self, access_path: AccessPath, task: Task, rate: float | None = None) -> Workload:
        cluster = self.clusters[access_path.system]
        endpoints = cluster.node_endpoints if access_path.name == "stock-nodes" else cluster.endpoints
        # Give etcd its best case: a follower would forward each write, and other sites are far away.
        is_best_at_leader = not (task.is_production or task.is_compacting) and (
            task.operation != "get" or cluster.record.relay is not None
        )
        if access_path.name.endswith("leader") or (access_path.system != "raftd" and is_best_at_leader):
            leader = await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
            endpoints = (cluster.node_endpoints[cluster.record.nodes.index(cluster.record.node(leader))],)
        processes = min(self.processes, task.clients)
        connections = processes
        if access_path.stock:
            connections = min(task.clients, max(processes, config.COMPARE_CONNECTIONS_MAX))
        return Workload(
            task.operation,
            endpoints,
            protocol=access_path.protocol,
            clients=task.clients,
            connections=connections,
            seconds=self._seconds_of(task),
            rate=rate,
            value_size=task.value_bytes,
            key_space=self.random_keys or config.COMPARE_KEY_SPACE,
            consistency=task.consistency,
            warmup_s=self.warmup_s,
            timeout_s=config.OPERATION_TIMEOUT_S,
            tls=cluster.record.tls,
        )


@asynccontextmanager
async def _busy_loops(count: int, log: Path) -> AsyncIterator[None]:
    loops: list[subprocess.Popen[bytes]] = []
    try:
        for _ in range(count):
            loops.append(process.start((sys.executable, "-S", "-c", "while True: pass"), log))
        yield
    finally:
        for loop in loops:
            await process.stop(loop, config.CLUSTER_STOP_S)


@asynccontextmanager
async def _puts_beside(task: Task, cluster: ClusterUnderTest) -> AsyncIterator[None]:
    """Put an unrelated key at a steady rate, if the task only reads: no program reads an idle database."""
    if task.operation != "get":
        yield
        return
    request = rpc_pb2.PutRequest(key=b"heartbeat", value=bytes(task.value_bytes))

    async def put_once(link: Link) -> None:
        with suppress(Status):  # the measured calls meet the same problem, and report it
            await link.unary(KV["Put"], request, timeout=config.OPERATION_TIMEOUT_S)

    async def keep_putting(link: Link) -> None:
        while True:
            nursery.start_soon(put_once, link)
            await trio.sleep(1 / config.COMPARE_PUTS_BESIDE_READS)

    async with cluster.dial(cluster.node_endpoints[0]) as link, trio.open_nursery() as nursery:
        nursery.start_soon(keep_putting, link)
        yield
        nursery.cancel_scope.cancel()


def access_paths(names: Sequence[str], *, has_third: bool) -> list[AccessPath]:
    """Return etcd, the third cluster if there is one, and raftd's paths with these names; by default all."""
    is_wanted = {"raftd": not names, "etcd": True, "third": has_third}
    return [path for path in ACCESS_PATHS if is_wanted[path.system] or path.name in names]


def chosen_tasks(rows: Sequence[Task], wanted: Sequence[str], *, quick: bool) -> list[Task]:
    """Return the rows whose names contain one of `wanted`. By default that is all, but a quick comparison
    has no time for the steady state."""
    if wanted:
        return [task for task in rows if any(text in task.name for text in wanted)]
    return [task for task in rows if not (quick and task.is_compacting)]


def order(rounds: int, chosen: Sequence[Task], paths: Sequence[AccessPath]) -> Iterator[Step]:
    """Yield every run. A task has all its rounds before the next, whose background work would distort them.
    Every other round goes backwards, so that a drift in the machine's speed favours no access path."""
    for task, number in product(chosen, range(1, rounds + 1)):
        if task.is_compacting and number > config.COMPARE_COMPACTING_ROUNDS_MAX:
            continue
        for access_path in filter(task.runs_on, paths if number % 2 else reversed(paths)):
            yield number, task, access_path


def rate_for(task: Task, round_number: int, runs: list[Run]) -> float | None:
    """Return the task's target operations per second, or None for a closed loop."""
    if task.share_of_peer is None:
        return task.rate
    etcd_best_rate = max(
        (
            float(run["ops_per_s"])
            for run in runs
            if (run["round"], run["way"], run["what"]) == (round_number, "etcd", task.what)
            and run["rate"] is None
        ),
        default=0.0,
    )
    return max(1.0, round(task.share_of_peer * etcd_best_rate))


def _cost_between(before: Usage, after: Usage, operations: int) -> Cost:
    cpu_s = after.cpu_s - before.cpu_s
    machine_s = after.machine_s - before.machine_s
    per_process_s = [
        total_s - before.cpu_s_by_pid.get(pid, 0.0) for pid, total_s in after.cpu_s_by_pid.items()
    ]
    return {
        "cpu_s_per_1000": round(1000 * cpu_s / operations, 6) if operations else None,
        "busiest_cpu_s_per_1000": round(1000 * max(per_process_s) / operations, 6)
        if operations and per_process_s
        else None,
        "resident_bytes": after.resident_bytes,
        "anonymous_bytes": after.anonymous_bytes,
        "machine_busy": round((after.machine_busy_s - before.machine_busy_s) / machine_s, 3)
        if machine_s
        else None,
    }
