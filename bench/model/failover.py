"""The types of failover results, and of the JSON result that `raftd-bench failover` saves."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from bench.model.cluster import Cluster
from bench.model.common import Document, Errors, Latencies, Spread


class TrialFigures(TypedDict):
    """One failover. Times count from the fault or, on a cluster that raftd-bench has not started, from the
    last write before the fault. None marks a step that was not observed."""

    number: int
    leader: str
    detected_ms: float | None
    elected_ms: float | None
    first_commit_ms: float | None
    table_updated_ms: float | None
    first_success_ms: float | None
    unavailable_ms: float | None
    longest_wait_ms: float | None
    table_lag_ms: float | None
    errors: Errors
    writes: int
    unsent: int
    problems: list[str]
    acknowledged_at_ms: list[float]


class Totals(TypedDict):
    """The writes of several trials. `problems` names those that were lost or applied twice."""

    ops_per_s: float
    latency_ms: Latencies
    errors: Errors
    unsent: int
    acknowledged: int
    refused: int
    unknown_done: int
    unknown_not_done: int
    """This and `unknown_done` count the writes with an unknown outcome, by whether they took effect."""
    problems: list[str]


class FaultFigures(Totals):
    """All trials of one fault."""

    summary_ms: dict[str, Spread]
    trials: list[TrialFigures]


class FailoverFlags(TypedDict):
    """A running cluster has `endpoints`, and a local one has the other optional fields."""

    fault: str
    trials: int
    protocol: str
    rate: float
    timeout_s: float
    endpoints: NotRequired[Sequence[str]]
    nodes: NotRequired[int]
    proxies: NotRequired[int]
    tls: NotRequired[bool]
    seed: NotRequired[int]
    round_trip_ms: NotRequired[float | None]


class PeerFailovers(TypedDict):
    """The same trials on etcd, for comparison."""

    version: str
    faults: dict[str, FaultFigures]


class FailoverDocument(Document[FailoverFlags], Totals):
    faults: dict[str, FaultFigures]
    etcd: NotRequired[PeerFailovers | None]
    cluster: NotRequired[Cluster | None]
