"""The types that several kinds of *document* share. A document is the JSON result that a command saves."""

from typing import Literal, TypedDict

Kind = Literal["load", "failover", "measure", "compare", "kubernetes", "disk"]
Percentile = Literal["p50", "p90", "p99", "p999", "p9999", "mean", "max"]
Latencies = dict[Percentile, float | None]
"""In milliseconds; None if nothing was measured."""
COMMON_PERCENTILES: tuple[Percentile, ...] = ("p50", "p90", "p99", "p999", "max")
"""The percentiles that external load generators report too."""
Errors = dict[str, int]
"""How often each error occurred, by its text."""


class Host(TypedDict):
    """The machine that generated the load."""

    name: str
    cores: int
    cpu: str
    memory_bytes: int
    kernel: str
    load_average: list[float]


class Disk(TypedDict):
    directory: str
    writes: int
    fdatasync_p50_ms: float
    fdatasync_p99_ms: float
    lmdb_commit_p50_ms: float
    lmdb_commit_p99_ms: float


class Heading[Flags](TypedDict):
    """What was run, when, and where."""

    schema: str
    schema_version: int
    kind: Kind
    finished_at: str
    command: list[str]
    commit: str | None
    versions: dict[str, str]
    host: Host
    disk: Disk | None
    flags: Flags


class Document[Flags](Heading[Flags]):
    """The document of a command that keeps its results so far if it ends early."""

    interrupted: bool


class Headline(TypedDict):
    """The main figures of a comparison: the medians of the workload whose name is in `headline`, and the
    errors of all workloads."""

    headline: str
    ops_per_s: float | None
    latency_ms: Latencies
    errors: Errors


class Spread(TypedDict):
    """The distribution of a duration over several trials, in milliseconds. `seen` is the number of trials in
    which it could be measured."""

    p50: float | None
    p95: float | None
    max: float | None
    seen: int


SPREAD_COLUMNS: tuple[Literal["p50", "p95", "max"], ...] = ("p50", "p95", "max")
