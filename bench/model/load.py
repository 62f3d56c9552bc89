"""The types of one load's figures, and of the JSON results of `put`, `get`, `mixed`, `watch` and
`kubernetes`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.cluster import Cluster
from bench.model.common import Document, Errors, Latencies


class Second(TypedDict):
    """The figures of one second of a load."""

    second: int
    operations: int
    errors: int
    p50_ms: float | None
    p99_ms: float | None


class Answers(TypedDict):
    operations: int
    latency_ms: Latencies


class Outcomes(Answers):
    errors: Errors
    warmup_errors: NotRequired[Errors]
    """Absent if the load had no warm-up of ours, and from the results of 0.4.0 and earlier."""


class Samples(Outcomes):
    """The figures that are computed from a load's samples. External generators omit the optional fields."""

    ops_per_s: float
    unsent: int
    """At a fixed rate: the operations that were due, but never sent because all clients were waiting."""
    keys_not_found: NotRequired[int]
    delayed: NotRequired[int]
    """At a fixed rate: the operations that were sent late for the same reason."""
    warmup_operations: NotRequired[int]
    late_operations: NotRequired[int]
    """How many of the `operations` were answered after `duration_s`, and so are not part of the rate."""
    duration_s: NotRequired[float]
    service_latency_ms: NotRequired[Latencies]
    in_flight_at_end: NotRequired[int]
    longest_gap_ms: NotRequired[float]
    by_operation: NotRequired[dict[str, Answers]]
    """Only for a mix of operations."""
    percentile_curve: NotRequired[list[tuple[float, float]]]
    series: NotRequired[list[Second]]


class GeneratorFigures(TypedDict):
    """The shares of time in which each process ran and waited for a core, and what limited the load."""

    processes: int
    cpu_shares: list[float]
    wait_shares: list[float]
    limited: bool
    operations_limit_reached: bool
    space_limit_reached: bool


class LoadFigures(Samples):
    generator: GeneratorFigures


class LoadFlags(TypedDict):
    """The fields that are read back. The JSON also has the rest of the `Workload`, without the password."""

    operation: str
    protocol: str
    clients: int
    connections: int
    processes: int
    rate: float | None
    total: int | None
    key_space: int
    distribution: str


class LoadDocument(Document[LoadFlags], LoadFigures):
    cluster: NotRequired[Cluster | None]


class KubernetesSize(TypedDict):
    nodes: int
    pods: int
    changes: float
    watchers: int
    page: int
    seconds: float


class KubernetesFlags(KubernetesSize):
    endpoints: Sequence[str]
    timeout: float
    user: str


class KubernetesDocument(Document[KubernetesFlags]):
    load_s: float
    operations: dict[str, Outcomes]
