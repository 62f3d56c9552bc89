"""Makes a unary call on a shared connection, and retries it on the next connection only if that is safe."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor

from clientctl.config import DEADLINE_GRAIN_S, ClientLimits
from clientctl.connection.leader_check import with_leader_check
from clientctl.connection.link import REQUIRE_HEALTH, Link, needs_leader
from clientctl.connection.shared_link import SharedLink
from clientctl.errors import (
    KeyValueError,
    error_of_unary_write,
    names_no_leader,
    never_sent,
    not_done_error,
)
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason


async def call(
    shared_link: SharedLink,
    limits: ClientLimits,
    method: MethodDescriptor,
    request: Any,
    deadline: float,
    *,
    is_read: bool,
    checks_leader: bool,
) -> Any:
    """Call a method with a `deadline` on Trio's clock, and return its reply.

    If the server is unavailable, the call is retried on the next connection, provided that it is a read or
    `was_turned_away`. Raises `NotDone`; a write may also raise `OutcomeUnknown`. With `checks_leader`, the
    server's leader table is watched during a slow call, so that a timeout error can say that there was no
    leader. etcd has no such table.
    """
    wants_leader = shared_link.has_several_addresses and needs_leader(request)
    operate = partial(call_on, method, request, wants_leader=wants_leader)
    return await attempt(shared_link, limits, operate, deadline, is_read=is_read, checks_leader=checks_leader)


def call_on(
    method: MethodDescriptor, request: Any, link: Link, remaining_s: float, *, wants_leader: bool = False
) -> Awaitable[Any]:
    """Make the call on one connection. With `wants_leader`, a server refuses it if it has no leader, or
    is out of rotation."""
    return link.unary(method, request, timeout=remaining_s, metadata=REQUIRE_HEALTH if wants_leader else None)


def was_turned_away(status: Status) -> bool:
    """True if a call found no connection or no working server, and had no effect, so that it is safe to send
    to another server."""
    is_refused = errors.NO_LEADER.matches(status) and status.known_outcome != Outcome.UNKNOWN
    is_redirected = status.reason is Reason.STANDS_ASIDE and status.known_outcome == Outcome.NOT_DONE
    return is_refused or is_redirected or never_sent(status)


async def attempt[Value](
    shared_link: SharedLink,
    limits: ClientLimits,
    operate: Callable[[Link, float], Awaitable[Value]],
    deadline: float,
    *,
    is_read: bool,
    checks_leader: bool,
) -> Value:
    """Like `call`, for any function that takes a connection and the remaining seconds."""
    pause_s = limits.redial_pause_min_s
    no_leader_error: Status | None = None
    # A read need not wait at a server without a leader if it can try another address.
    fails_without_leader = is_read and shared_link.has_several_addresses
    while True:
        link = await shared_link.get_by(deadline)
        if link is None or trio.current_time() >= deadline:
            raise _error_of_unserved(errors.TIMEOUT.status(), no_leader_error)
        address, call_once = shared_link.address, partial(_call_by_deadline, deadline, operate, link)
        try:
            with nullcontext() if is_read else shared_link.writes:
                pending = (
                    with_leader_check(link, call_once, fails_without_leader=fails_without_leader)
                    if checks_leader
                    else call_once()
                )
                return await _await_and_report_health(shared_link, link, pending)
        except Status as status:
            if names_no_leader(status):
                no_leader_error = errors.NO_LEADER.status().at(address)
            if (
                status.code == errors.UNAVAILABLE
                and (is_read or was_turned_away(status))
                and not shared_link.dial_timed_out
            ):
                await trio.sleep(min(pause_s, max(0.0, deadline - trio.current_time())))
                pause_s = min(pause_s * 2, limits.redial_pause_max_s)
                continue
            raise (
                _error_of_unserved(status, no_leader_error) if is_read else error_of_unary_write(status)
            ) from None


def _error_of_unserved(last: Status, no_leader_error: Status | None) -> KeyValueError:
    """Return the error for a call whose last attempt ended with `last`. `no_leader_error` is an earlier
    refusal for lack of a leader. It is a more useful cause than an unreachable endpoint or an expired
    deadline."""
    is_outage = last.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)
    if no_leader_error and is_outage and not names_no_leader(last):
        return not_done_error(Status(last.code, errors.TIMEOUT.text).because(no_leader_error))
    return not_done_error(last)


async def _call_by_deadline[Value](
    deadline: float, operate: Callable[[Link, float], Awaitable[Value]], link: Link
) -> Value:
    # A unary call enforces its own deadline and then reports its outcome, so allow it a little extra time.
    with trio.CancelScope(deadline=deadline + DEADLINE_GRAIN_S):
        return await operate(link, deadline - trio.current_time())
    raise Status(errors.DEADLINE_EXCEEDED, "context deadline exceeded")


async def _await_and_report_health[Value](
    shared_link: SharedLink, link: Link, pending: Awaitable[Value]
) -> Value:
    """Await a call on `link`, and tell `shared_link` whether its server is available."""
    try:
        answer = await pending
    except Status as status:
        if status.code == errors.UNAVAILABLE:
            shared_link.failed(link, status)
        else:
            shared_link.served()
        raise
    shared_link.served()
    return answer
