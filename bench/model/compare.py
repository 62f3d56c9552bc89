"""The rounds and the document of `compare`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.common import Document, Headline
from bench.model.failover import FaultFigures
from bench.model.load import Samples


class Generated(Samples):
    """The samples of one load. `generator` is "python" or "compiled". Only the Python generator reports its
    shares of a core."""

    generator: str
    limited: bool
    cpu_shares: NotRequired[list[float]]
    wait_shares: NotRequired[list[float]]


class Cost(TypedDict, total=False):
    """What the servers used for a load."""

    cpu_s_per_1000: float | None
    busiest_cpu_s_per_1000: float | None
    resident_bytes: int
    anonymous_bytes: int
    machine_busy: float | None
    compactions: int
    compaction_catch_up_s: float
    """These two are only in the row with compaction."""


class Round(TypedDict):
    """One round of a task. `way` is the access path."""

    round: int
    task: str
    way: str
    what: str
    clients: int
    rate: float | None


class Run(Round, Generated, Cost):
    pass


class PathFailovers(FaultFigures):
    title: str
    rate: float


class Length(TypedDict):
    """The flags whose defaults --quick changes."""

    rounds: int
    seconds: float
    warmup: float
    trials: int


class Selection(TypedDict):
    """The flags that are recorded as they were given."""

    peer: str
    third: str | None
    ways: Sequence[str]
    quick: bool
    peer_flags: str
    production: bool
    random_keys: int | None
    write_iops: int | None
    peer_load_only: bool
    wanted: Sequence[str]
    processes: int


class Delays(TypedDict, total=False):
    sync_delay_ms: int
    lmdb_sync_undelayed: bool
    """Only in converted results of 0.5.0 and earlier, whose delay missed LMDB's second sync."""
    round_trip_ms: float


class CompareFlags(Length, Selection, Delays):
    peer_load: str | None
    compacting_seconds: NotRequired[float]
    """Absent from the results of 0.4.0 and earlier."""


class CompareResults(Document[CompareFlags]):
    ways: dict[str, str]
    """The title of each access path."""
    runs: list[Run]
    failover: dict[str, dict[str, PathFailovers]]
    """By fault and access path."""
    idle_cpu_share: dict[str, float]


class CompareDocument(CompareResults, Headline):
    pass
