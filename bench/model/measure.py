"""The types of the JSON result that `raftd-bench measure` saves."""

from collections.abc import Sequence
from typing import TypedDict

from bench.model.cluster import Cluster
from bench.model.common import Document
from bench.model.failover import FaultFigures
from bench.model.load import LoadFigures


class Step(LoadFigures):
    """One run of one operation: at a fixed `rate`, or with None as fast as the clients get answers."""

    operation: str
    clients: int
    rate: float | None


class MinRate(Step):
    """The run that tests whether the cluster sustains the puts per second that --min-rate demands."""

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
    """The latency goal (--p99). None in a converted result of 0.5.0 or earlier."""
    min_rate: float | None
    local: bool


class MeasureDocument(Document[MeasureFlags]):
    failure: str
    """The error that ended the measurement early; empty if there was none."""
    cluster: Cluster
    runs: list[Step]
    """The runs at a low, fixed rate, and the short runs without a rate that search for the number of
    clients."""
    throughput: dict[str, Step]
    """For each operation, the long run with that number of clients."""
    half_load: dict[str, Step]
    """For each operation, a run at a fixed rate of half its throughput."""
    min_rate: MinRate | None
    faults: dict[str, FaultFigures]
    """The results of the failover trials, by the name of the fault."""
    problems: list[str]
    """The writes that those trials found lost or applied twice."""
    machines: list[Machine]
    """Empty if the loads were interrupted."""
