"""The document of `measure`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.cluster import Cluster
from bench.model.common import Document
from bench.model.failover import FaultFigures
from bench.model.load import LoadFigures


class Step(LoadFigures):
    """One load: at a fixed `rate`, or with None as fast as the clients get answers."""

    operation: str
    clients: int
    rate: float | None


class Attempt(Step):
    """A run of the search: a short probe, or a long confirmation. One that fails ends early."""

    is_confirmation: bool
    passed: bool


class Search(TypedDict):
    """`rate` is the sustainable one. It is None if no rate passed, or if the search is not finished."""

    rate: float | None
    is_finished: bool
    is_short_of_space: bool
    attempts: list[Attempt]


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
    p99_ms: NotRequired[float]
    local: NotRequired[bool]
    """These two are absent from the results of 0.4.0 and earlier."""


class MeasureDocument(Document[MeasureFlags]):
    failure: str
    cluster: Cluster
    runs: list[Step]
    sustainable: NotRequired[dict[str, Search]]
    """By operation. Absent from the results of 0.4.0 and earlier."""
    faults: dict[str, FaultFigures]
    problems: list[str]
    machines: NotRequired[list[Machine]]
    """Empty if the loads were interrupted, and absent from the results of checkouts before 0.1.0."""
