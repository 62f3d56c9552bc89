"""Chooses the connections to close when a server has no file descriptor left for a new one."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftd.serving.transport.admission import Connection

EVICTED_FROM: Final = 16
"""A client with fewer connections than this is never evicted. From a client with more, each eviction closes
one in this many connections, but at most this number squared."""


class Candidate(NamedTuple):
    """An open connection. Its `owner` is its user or certificate, or else its host. `used_at` is the time of
    its last call, or minus infinity."""

    connection: Connection
    owner: str
    used_at: float


def choose_victims(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Return some connections of the owner that has the most, or none if nobody is far above the others.

    Idle connections go first, the least recently used first; gRPC clients reopen them when they need them.
    Connections with calls go only if their owner has most of all connections, and then the newest first.
    """
    by_owner: dict[str, list[Candidate]] = {}
    for candidate in candidates:
        by_owner.setdefault(candidate.owner, []).append(candidate)
    owned = max(by_owner.values(), key=len, default=[])
    count = min(len(owned) // EVICTED_FROM, EVICTED_FROM**2)
    if idle := [candidate for candidate in owned if not candidate.connection.has_calls]:
        return sorted(idle, key=lambda candidate: candidate.used_at)[:count]
    if 2 * len(owned) > sum(map(len, by_owner.values())):
        return sorted(owned, key=lambda candidate: -candidate.used_at)[:count]
    return []
