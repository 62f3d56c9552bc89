"""While a member is out of rotation, redirects its clients to their other endpoints.

Such a member may be far behind, and most calls wait until it has caught up. The member refuses a call only if
the client will retry that call by itself, so that a false suspicion causes no failures:

- Our library reports whether it has other endpoints, and comes back if it reaches none of them.
- etcd's Go client does not report this, but retries at each of its endpoints in turn. A call that keeps
  coming back has nowhere else to go, and is served. The Go client's streams are never closed: the other
  members may have compacted what a watch needs, and a client with a password would have to log in again.
"""

import math
from collections.abc import Hashable
from functools import partial
from typing import Any, Final

import trio

from raftd.node.node import Node
from raftd.services.watch import Watch
from raftd.serving.frontend.parsing import is_slow_to_check, parse
from raftd.serving.frontend.watch_rules import METHOD as WATCH_METHOD
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.limits import ATTEMPT_S, REQUEST_TIMEOUT_S, RETRY_S
from raftd.shared.metadata import CLIENT_API_VERSION, HAS_OTHER_ENDPOINTS, PROXY_METADATA
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method

REFUSALS_PER_CALL: Final = 6
"""A call that has been refused this often is served. The Go client makes 100 attempts; with three endpoints,
at most one call in 700 returns to this member so often."""
REMEMBERED_CALLS_MAX: Final = OPERATIONS
NO_CONNECTION: Final = errors.Error(errors.UNAVAILABLE, "there is no connection available")
"""The library for Go repeats a write only after these very words."""

_REDIRECTED_PATHS: Final = (
    *("/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Auth/"),
    *("/v3lockpb.Lock/", "/v3electionpb.Election/"),
    *("/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/Alarm"),
)
"""Unary calls with these prefixes are redirected. The others are about the member that is called."""
_MOVED_PATHS: Final = (
    *(WATCH_METHOD, "/raftd.session.Session/Stream"),
    *("/etcdserverpb.Lease/LeaseTimeToLive", "/etcdserverpb.Lease/LeaseLeases"),
    *("/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Auth/Authenticate"),
)
"""Calls of these methods are redirected even after they have begun. A range is not, because the library
hedges it."""


class Redirector:
    """Refuses new calls, and ends open ones, while this member is out of rotation. `run` must be running."""

    def __init__(self, node: Node, watch: Watch) -> None:
        self._node = node
        self._watch = watch
        self._refusals: dict[Hashable, int] = {}
        """How often each call of a Go client has been refused, the least recently seen first."""
        self._movable: dict[Call, None] = {}
        """The open calls that are to move when this member next leaves the rotation."""

    def guarded(self, method: Method, start: Start) -> Start:
        """Return an implementation that runs `start` unless the call is redirected."""
        if method.path in _MOVED_PATHS:
            return partial(self._start_movable, start)
        is_redirected = not method.is_stream and method.path.startswith(_REDIRECTED_PATHS)
        return partial(self._start, start) if is_redirected else start

    async def run(self) -> None:
        """Move the open calls each time that this member leaves the rotation, until cancelled."""
        while True:
            await self._until(is_out_of_rotation=True)
            moving = dict(self._movable)
            with trio.move_on_after(ATTEMPT_S):
                await self._watch.hand_over(moving)
            for call in moving:
                refusal = self._refusal_of(call)
                call.end(refusal if call.method.is_stream else refusal.with_outcome(Outcome.NOT_DONE))
            await self._until(is_out_of_rotation=False)
            self._refusals.clear()

    async def _until(self, *, is_out_of_rotation: bool) -> None:
        while self._node.is_out_of_rotation != is_out_of_rotation:
            await self._node.wait_change()

    def _start(self, start: Start, request: Any, call: Call) -> None:
        if self._node.is_out_of_rotation and _will_client_retry(call) and not self._must_serve_here(call):
            raise self._refusal_of(call).with_outcome(Outcome.NOT_DONE)
        start(request, call)

    def _start_movable(self, start: Start, request: Any, call: Call) -> None:
        # A watch that has had to come back may be able to move the next time.
        has_come_back = call.method.path == WATCH_METHOD and call.metadata.get(HAS_OTHER_ENDPOINTS) == "false"
        if _will_client_retry(call) or has_come_back:
            self._movable[call] = None
            call.at_end(partial(self._movable.__delitem__, call))
        self._start(start, request, call)

    def _must_serve_here(self, call: Call) -> bool:
        """Count an attempt. Return True if the call needs no current state, or has no other endpoint."""
        if _is_serializable_read(call):
            return True
        if HAS_OTHER_ENDPOINTS in call.metadata:
            return False
        # The attempts of one call share its deadline, which distinguishes them from a program that is
        # polling.
        has_deadline = call.deadline < math.inf
        period = call.deadline // RETRY_S if has_deadline else current_time() // REQUEST_TIMEOUT_S
        key = call.peer, call.method.path, hash(call.request), period
        attempts = self._refusals[key] = self._refusals.pop(key, 0) + 1
        if len(self._refusals) > REMEMBERED_CALLS_MAX:
            del self._refusals[next(iter(self._refusals))]
        return attempts > REFUSALS_PER_CALL

    def _refusal_of(self, call: Call) -> errors.Status:
        if HAS_OTHER_ENDPOINTS in call.metadata:
            return errors.out_of_rotation(self._node.health.condition)
        return NO_CONNECTION.status()


def _will_client_retry(call: Call) -> bool:
    """True for our library if it has other endpoints, and for a unary call of the Go client."""
    metadata = call.metadata
    return metadata.get(HAS_OTHER_ENDPOINTS) == "true" or (
        CLIENT_API_VERSION in metadata and PROXY_METADATA not in metadata and not call.method.is_stream
    )


def _is_serializable_read(call: Call) -> bool:
    path, request = call.method.path, call.request
    if request is None or is_slow_to_check(request):
        return False
    if path == "/etcdserverpb.Cluster/MemberList":
        return not parse(rpc_pb2.MemberListRequest, request).linearizable
    return path == "/etcdserverpb.KV/Range" and is_serializable(parse(rpc_pb2.RangeRequest, request))
