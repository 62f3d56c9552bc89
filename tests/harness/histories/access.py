"""No forbidden call succeeds, and no permitted call is refused. Shares no code with the product's policy.

Each user but root has one role, whose permissions are on disjoint `AREAS`. `History.facts` has:

    ENABLED                     True while authentication is on
    ("password", user)          None if there is no such user
    ("role", user)              True if the user has their role
    ("access", user, area)      what the role may do there: "read", "write", "readwrite" or None
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from google.protobuf.message import Message

from raftd.shared import errors
from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2
from raftd.shared.pb import rpc_pb2 as rpc
from tests.harness.histories.facts import Facts
from tests.harness.histories.first_seen import FirstSeen
from tests.harness.histories.model import content
from tests.harness.histories.records import Call, Credentials, History, Watch, one_line
from tests.harness.histories.revisions import Revisions
from tests.harness.histories.unanswered import values_written

ENABLED = "enabled"
ROOT = "root"
TOKEN_S = 23 * 3600
"""A token lasts at least so long in cluster time."""
RENEWAL_CHECK_S = 0.5
"""After so long, a lagging member renews a lease by the permissions that it knows."""
AREAS = ("A..Z", "a..c", "c..z")
REFUSALS = (errors.PERMISSION_DENIED_ERROR, errors.USER_EMPTY, errors.INVALID_AUTH_TOKEN, errors.AUTH_FAILED)


class Need(NamedTuple):
    access: str
    """`read`, `write`, or `root`, which no role gives."""
    area: str


def needs_for(access: str, key: bytes, range_end: bytes = b"") -> list[Need]:
    bounds = {area: area.encode().split(b"..") for area in AREAS}
    end = range_end or key + b"\0"
    return [Need(access, area) for area, (first, last) in bounds.items() if key < last and first < end]


def needs_of(request: Message) -> list[Need]:
    """Return the permissions that a request needs, apart from those on the keys of its lease."""
    match request:
        case rpc.RangeRequest() | rpc.Compare():
            return needs_for("read", request.key, request.range_end)
        case rpc.PutRequest() | rpc.DeleteRangeRequest():
            keys = request.key, getattr(request, "range_end", b"")
            return needs_for("write", *keys) + (needs_for("read", *keys) if request.prev_kv else [])
        case rpc.TxnRequest():
            parts = (*request.compare, *map(content, (*request.success, *request.failure)))
            return [need for part in parts for need in needs_of(part)]
        case lock_pb2.LockRequest() | election_pb2.CampaignRequest():
            return needs_for("read", request.name) + needs_for("write", request.name)
        case lock_pb2.UnlockRequest():
            return needs_for("write", request.key)
        case election_pb2.ResignRequest():
            return needs_for("read", request.leader.key) + needs_for("write", request.leader.key)
        case rpc.CompactionRequest():
            return [Need(ROOT, "")]
    return []


def permits(
    facts: Facts,
    how: Callable[[Iterable[bool]], bool],
    caller: Credentials,
    needs: Iterable[Need],
    begun: float,
    ended: float,
) -> bool:
    """With `how=any`: the caller may have been permitted at some time. With `all`: surely was, throughout."""

    def holds(fact: object, test: Callable[[object], object]) -> bool:
        return how(bool(test(value)) for value in facts.possible(fact, begun, ended))

    def has(need: Need) -> bool:
        return holds(("role", caller.user), bool) and holds(
            ("access", caller.user, need.area), lambda access: need.access in (access or "")
        )

    if holds(ENABLED, lambda is_enabled: not is_enabled):
        return True
    is_known = holds(("password", caller.user), lambda it: it and caller.password in (None, it))
    return is_known and (caller.user == ROOT or all(map(has, needs)))


def access_problems(
    history: History, revisions: Revisions, first_seen: FirstSeen, lease_ends: dict[int, int]
) -> Iterator[str]:
    """`lease_ends` has the revisions at which leases surely ended."""
    if not history.facts.changes:
        return
    for call in history.calls:
        if isinstance(call.request, auth_pb2.AuthenticateRequest):
            problem = _sign_in_problem(history, call)
        elif call.response is not None:
            problem = _success_problem(history, call, _keys_of_lease(call, revisions, first_seen, lease_ends))
        else:
            problem = _refusal_problem(history, call)
        if problem:
            yield f"{problem}: {call} {call.error or ''} as {call.credentials}"
    written_at = {value: call.begun for call in history.calls for value in values_written(call.request)}
    for watch in history.watches:
        yield from _watch_problems(history.facts, watch, written_at)


def _sign_in_problem(history: History, call: Call) -> str | None:
    begun = call.begun if call.response is None else history.policy_since(call, needs_quorum=True)
    passwords = history.facts.possible(("password", call.request.name), begun, call.ended)
    if call.response is not None and call.request.password not in passwords:
        return "a wrong password is accepted"
    if call.error == errors.AUTH_FAILED and set(passwords) == {call.request.password}:
        return "the right password is refused"
    return None


def _checked_since(history: History, call: Call) -> float:
    """Return the earliest time whose users and roles may have decided a call."""
    is_serializable = getattr(call.request, "serializable", False)
    is_slow_renewal = (
        isinstance(call.response, rpc.LeaseKeepAliveResponse) and call.ended - call.begun >= RENEWAL_CHECK_S
    )
    return (
        history.policy_since(call, needs_quorum=False) if is_serializable or is_slow_renewal else call.begun
    )


def _success_problem(history: History, call: Call, keys_of_lease: Iterable[bytes]) -> str | None:
    facts, begun = history.facts, _checked_since(history, call)
    needs = needs_of(call.request) + [need for key in keys_of_lease for need in needs_for("write", key)]
    if isinstance(call.response, rpc.LeaseKeepAliveResponse) and call.response.TTL <= 0:
        return None
    is_permitted = permits(facts, any, call.credentials, needs, begun, call.ended)
    is_wrong = not is_permitted or _is_revoked(facts, call.credentials, begun, call.ended)
    return "a forbidden call succeeds" if is_wrong else None


def _is_revoked(facts: Facts, token: Credentials, begun: float, ended: float) -> bool:
    """True if authentication is on, but surely has been off since the token was issued."""
    was_off = any(
        not it.value and token.issued_by < it.begun and it.ended < begun for it in facts.changes[ENABLED]
    )
    return was_off and all(facts.possible(ENABLED, begun, ended))


def _refusal_problem(history: History, call: Call) -> str | None:
    facts, begun = history.facts, _checked_since(history, call)
    if call.error == errors.USER_EMPTY:
        # A token does not rule it out: as in etcd, a node ignores tokens until it has applied AuthEnable.
        is_wrong = not any(facts.possible(ENABLED, begun, call.ended))
    elif call.error == errors.INVALID_AUTH_TOKEN:
        is_young = sum(jump.seconds for jump in history.jumps) < TOKEN_S
        bases = (ENABLED, ("password", call.credentials.user))
        is_wrong = is_young and all(len(facts.possible(it, -math.inf, call.ended)) == 1 for it in bases)
    else:
        needs = needs_of(call.request) + [Need("write", area) for area in AREAS if _lease_of(call)]
        is_denied = call.error == errors.PERMISSION_DENIED_ERROR
        is_wrong = is_denied and permits(facts, all, call.credentials, needs, begun, call.ended)
    return "a permitted call is refused" if is_wrong else None


def _lease_of(call: Call) -> int:
    """Return the lease on whose keys a call needs write permission, or 0."""
    if isinstance(call.request, (rpc.LeaseKeepAliveRequest, rpc.LeaseRevokeRequest)):
        return call.request.ID
    return getattr(call.request, "lease", 0)


def _keys_of_lease(
    call: Call, revisions: Revisions, first_seen: FirstSeen, lease_ends: dict[int, int]
) -> set[bytes]:
    """Return the keys that surely were attached to the lease of a call when it was executed."""
    if not (lease := _lease_of(call)):
        return set()
    first = max((it for it in revisions.keys if first_seen.known_at(it) < call.begun), default=1)
    attached = [
        {key for key, pair in revisions.keys[revision].items() if pair.lease == lease}
        for revision in range(first, lease_ends.get(lease, revisions.last + 1))
    ]
    return set.intersection(*attached) if attached else set()


def _watch_problems(facts: Facts, watch: Watch, written_at: dict[bytes, float]) -> Iterator[str]:
    needs = needs_for("read", watch.key, watch.range_end)
    for delivery in watch.deliveries:
        for event in delivery.events:
            begun = written_at.get(event.kv.value) if event.kv.value else None
            if begun is not None and not permits(
                facts, any, Credentials(watch.user), needs, begun, delivery.at
            ):
                yield f"a forbidden watch delivers: {watch.client} at {delivery.at:.4f}, {one_line(event)}"
                return
