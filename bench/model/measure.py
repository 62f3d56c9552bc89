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


class MeasureDocument(Document[MeasureFlags]):
    failure: str
    cluster: Cluster
    runs: list[Step]
    faults: dict[str, FaultFigures]
    problems: list[str]
    machines: list[Machine]
    """Empty if the loads were interrupted."""
