"""The types of the JSON result that `raftd-bench compare` saves. It runs each *task* (a workload) in several
rounds, on each *access path* (a system and the way to it, such as raftd through its proxy)."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.common import Document, Headline
from bench.model.failover import FaultFigures
from bench.model.load import Samples


class Generated(Samples):
    """The samples of one load. `generator` is "python" or "compiled". `limited` is True if the generator, and
    not the server, limited the rate. Only the Python generator reports the shares of time in which it ran and
    waited for a core."""

    generator: str
    limited: bool
    cpu_shares: NotRequired[list[float]]
    wait_shares: NotRequired[list[float]]


class Cost(TypedDict, total=False):
    """What the servers used for a load. CPU times are per 1,000 operations."""

    cpu_s_per_1000: float | None
    busiest_cpu_s_per_1000: float | None
    resident_bytes: int
    anonymous_bytes: int
    machine_busy: float | None
    compactions: int
    compaction_catch_up_s: float
    """This and `compactions` are present only for the task that compacts."""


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
    """The failover trials of one access path, at `rate` writes per second."""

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
    """The simulated delays of the disk and the network, if any."""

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
