"""A lease lasts as long as promised unless it is revoked, and its keys are deleted with it. An overdue lease
may still be renewed, because a new leader prolongs it."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from raftd.shared.pb import rpc_pb2 as rpc
from tests.harness.histories.first_seen import FirstSeen
from tests.harness.histories.records import Call, History, Outcome
from tests.harness.histories.revisions import Revisions, deletion


@dataclass(slots=True)
class Life:
    """What clients know of one lease."""

    granted_at: float = math.inf
    promised_until: float = -math.inf
    revocation_begun: float = math.inf
    last_renewal_begun: float = -math.inf
    last_revision_with_keys: int = 0


class Leases:
    def __init__(self, history: History, revisions: Revisions, first_seen: FirstSeen) -> None:
        self._revisions, self._first_seen = revisions, first_seen
        self._history = history
        self._lives: defaultdict[int, Life] = defaultdict(Life)
        self._calls: defaultdict[int, list[Call]] = defaultdict(list)
        for call in history.calls:
            if lease := _lease_of(call):
                self._calls[lease].append(call)
                _note(call, self._lives[lease], history)
        for revision, keys in revisions.keys.items():
            for pair in keys.values():
                self._lives[pair.lease].last_revision_with_keys = revision

    def explain(self, revision: int) -> bool:
        """Return whether the revision deletes just the keys of a lease that was allowed to end then."""
        before = self._revisions.keys[revision - 1]
        events = sorted(self._revisions.changes[revision], key=lambda event: event.kv.key)
        first = before.get(events[0].kv.key)
        if first is None or not first.lease:
            return False
        life, known_at = self._lives[first.lease], self._first_seen.known_at(revision)
        return (
            events == [deletion(key, revision) for key in sorted(before) if before[key].lease == first.lease]
            and life.last_revision_with_keys < revision
            and life.last_renewal_begun <= known_at
            and min(life.promised_until, life.revocation_begun) <= known_at
        )

    def problems(self) -> Iterator[str]:
        for lease, calls in self._calls.items():
            life = self._lives[lease]
            if sum(isinstance(call.response, rpc.LeaseRevokeResponse) for call in calls) > 1:
                yield f"lease {lease} was revoked twice"
            for call in calls:
                if isinstance(call.request, rpc.LeaseRevokeRequest) and call.response is not None:
                    if life.last_revision_with_keys >= call.response.header.revision:
                        yield f"keys outlive their lease: {call}"
                    if life.last_renewal_begun > call.ended:
                        yield f"a lease was renewed after its revocation: {call}"
                if _misses_lease(call) and life.granted_at < call.begun:
                    promised = max(
                        _promise(other, self._history) for other in calls if other.ended < call.begun
                    )
                    if call.ended < min(promised, life.revocation_begun):
                        yield f"a lease that was promised until {promised:.4f} is missing: {call}"


def _lease_of(call: Call) -> int:
    """Return the ID of the lease that a call is about, or 0."""
    if isinstance(call.response, rpc.LeaseGrantResponse):
        return call.response.ID
    return getattr(call.request, "ID", 0) or getattr(call.request, "lease", 0)


def _promise(call: Call, history: History) -> float:
    """Return the time until which a reply guarantees its lease."""
    ttl = getattr(call.response, "TTL", 0)
    return min(call.begun + ttl, history.next_jump(call.begun)) if ttl > 0 else -math.inf


def _misses_lease(call: Call) -> bool:
    if isinstance(call.response, rpc.LeaseKeepAliveResponse):
        return call.response.TTL <= 0
    return call.outcome is Outcome.NO_LEASE


def _note(call: Call, life: Life, history: History) -> None:
    if isinstance(call.request, rpc.LeaseRevokeRequest):
        if call.outcome in (Outcome.ANSWERED, Outcome.UNKNOWN):
            life.revocation_begun = min(life.revocation_begun, call.begun)
    elif (promise := _promise(call, history)) >= call.begun:
        life.granted_at = min(life.granted_at, call.ended)
        life.promised_until = max(life.promised_until, promise)
        life.last_renewal_begun = max(life.last_renewal_begun, call.begun)
