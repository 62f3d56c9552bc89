"""Chooses the connections to close when a server has no file descriptor left for a new one."""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from raftd.shared.usage import limits


class Closable(Protocol):
    def evict(self) -> None:
        """Close the connection, and tell its client why if the protocol allows."""


class Candidate(NamedTuple):
    """An open connection. Its `owner` is its user or certificate, or else its host. `used_at` is the time of
    its last call, or minus infinity."""

    connection: Closable
    owner: str
    has_calls: bool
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
    count = min(len(owned) // limits.EVICTED_FROM, limits.EVICTED_MAX)
    if idle := [it for it in owned if not it.has_calls]:
        return sorted(idle, key=lambda it: it.used_at)[:count]
    if 2 * len(owned) > sum(map(len, by_owner.values())):
        return sorted(owned, key=lambda it: -it.used_at)[:count]
    return []
