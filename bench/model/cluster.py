"""The running cluster that was measured."""

from typing import NotRequired, TypedDict


class Server(TypedDict):
    name: str
    cores: int
    memory_bytes: int
    compiled: bool | None
    """None if the server does not report its resources. `cores` and `memory_bytes` are then 0."""


class Cluster(TypedDict):
    """What the servers reported before the run. etcd reports almost nothing. Each figure is that of the worst
    member."""

    members: list[str]
    proxies: int
    releases: list[str]
    used_bytes: int | None
    sync_p99_ms: float | None
    round_trip_ms: float | None
    nginx: NotRequired[bool]
    servers: NotRequired[list[Server]]
    """`nginx` and `servers` are absent from the earliest results of schema version 2."""
