"""The document of `measure`."""

from collections.abc import Sequence
from typing import TypedDict

from bench.model.cluster import Cluster
from bench.model.common import Document
from bench.model.failover import FaultFigures
from bench.model.load import LoadFigures


class Step(LoadFigures):
    """One load: at a fixed `rate`, or with None as fast as the clients get answers."""

    operation: str
    clients: int
    rate: float | None


class MinRate(Step):
    """The puts that --min-rate has offered."""

    kept_up: bool


class Machine(TypedDict):
    """The servers and the generator on one machine, and the share of its CPU time that went to others."""

    programs: list[str]
    other_cpu_share: float


class MeasureFlags(TypedDict):
    endpoints: Sequence[str]
    seconds: float
    value_size: int
    tls: bool
    user: str
    protocol: str
    p99_ms: float | None
    """None in a converted result of 0.5.0 or earlier."""
    min_rate: float | None
    local: bool


class MeasureDocument(Document[MeasureFlags]):
    failure: str
    cluster: Cluster
    runs: list[Step]
    """The light loads, which have a rate, and the short steps."""
    throughput: dict[str, Step]
    """The long run of each operation."""
    half_load: dict[str, Step]
    """Half of that throughput, on schedule."""
    min_rate: MinRate | None
    faults: dict[str, FaultFigures]
    problems: list[str]
    machines: list[Machine]
    """Empty if the loads were interrupted."""
