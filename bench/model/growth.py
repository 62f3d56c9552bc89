"""The document of `growth`. Each `way` names the cluster with "few" keys or that with "many"."""

from collections.abc import Sequence
from typing import Literal, TypedDict

from bench.model.common import Document, Headline
from bench.model.compare import Run

RestartTime = Literal["listening_ms", "serving_ms"]
MemoryKind = Literal["resident_bytes", "proportional_bytes", "anonymous_bytes"]


class Recovery(TypedDict):
    node: str
    led: bool
    listening_ms: float
    serving_ms: float


class Restart(Recovery):
    way: str


class Subject(TypedDict):
    server: str
    way: str
    keys: int


class RangeRun(Subject):
    """One operation on all keys. It has `ms` or, if it was refused, `error`."""

    operation: str
    value_size: int
    round: int
    elections: int
    ms: float | None
    error: str | None


class Memory(TypedDict):
    resident_bytes: int | None
    proportional_bytes: int | None
    anonymous_bytes: int | None


class NodeMemory(Subject, Memory):
    node: str


class GrowthOptions(TypedDict):
    """The flags that are recorded as they were given."""

    keys: int
    few_keys: int
    clients: int
    rounds: int
    seconds: float
    warmup: float
    restarts: int
    processes: int
    peer: str | None
    peer_flags: str
    timeout_s: float


class GrowthFlags(GrowthOptions):
    value_size: int
    operation: Sequence[str]


class GrowthResults(Document[GrowthFlags]):
    runs: list[Run]
    restarts: list[Restart]
    database_bytes: dict[str, int | None]
    ranges: list[RangeRun]
    memory: list[NodeMemory]


class GrowthDocument(GrowthResults, Headline):
    pass
