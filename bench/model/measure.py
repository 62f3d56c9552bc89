"""The document of `measure`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.common import Document
from bench.model.failover import FaultFigures
from bench.model.load import LoadFigures


class Step(LoadFigures):
    """One load: at a fixed `rate`, or with None as fast as the clients get answers."""

    operation: str
    clients: int
    rate: float | None


class Server(TypedDict):
    name: str
    cores: int
    memory_bytes: int
    compiled: bool | None
    """None, and no cores or memory, if the server does not report them."""


class Machine(TypedDict):
    """The servers and the generator on one machine, and the share of its CPU time that went to others."""

    programs: list[str]
    other_cpu_share: float


class Cluster(TypedDict):
    """What the servers said before the run; next to nothing for an etcd. Figures are the worst member's."""

    members: list[str]
    proxies: int
    releases: list[str]
    used_bytes: int | None
    sync_p99_ms: float | None
    round_trip_ms: float | None
    nginx: NotRequired[bool]
    servers: NotRequired[list[Server]]
    """These two are absent from the results of earlier releases."""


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
    machines: NotRequired[list[Machine]]
    """Empty if the loads were interrupted, and absent from the results of earlier releases."""
