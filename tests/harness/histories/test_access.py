"""The checks of permissions, locks and jumps of time accept correct histories and name wrong ones."""

import math
from dataclasses import replace

import pytest

from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import AuthenticateRequest, AuthenticateResponse
from tests.harness.histories.access import ENABLED
from tests.harness.histories.check import check
from tests.harness.histories.examples import A1, A_GONE, HELD, LEASED, answered, get, put, renew, request_for
from tests.harness.histories.facts import Change
from tests.harness.histories.records import (
    Call,
    Credentials,
    Delivery,
    History,
    Hold,
    Jump,
    Lag,
    Outcome,
    Watch,
)

ANN = Credentials("ann", "old", "token", issued_by=0)
ACCESS, PASSWORD, ROLE = ("access", "ann", "a..c"), ("password", "ann"), ("role", "ann")


def verdict(calls, events, changes, **others):
    """Ann may use the keys a..c, until `changes`."""
    history = History([replace(call, credentials=ANN) for call in calls], **others)
    for fact, value in {ENABLED: True, ACCESS: "readwrite", PASSWORD: "old", ROLE: True}.items():
        history.facts.changes[fact].append(Change(value, -2, -1))
    history.facts.settle()
    for fact, change in changes.items():
        history.facts.changes[fact] += change if isinstance(change, list) else [change]
    return [problem.partition(":")[0] for problem in check(history, events).problems]


def refused(request, error, at):
    return Call("c", request, at, at + 1, Outcome.NOT_DONE, error=error)


@pytest.mark.parametrize(
    ("fact", "value"), [(ACCESS, "read"), (ACCESS, None), (ROLE, False), (PASSWORD, "new")]
)
def test_a_change_counts_once_it_is_acknowledged(fact, value):
    assert verdict([put(A1, 5)], [A1], {fact: Change(value, 3, 4)}) == ["a forbidden call succeeds"]
    assert verdict([put(A1, 5)], [A1], {fact: Change(value, 3, 5.5)}) == []
    assert verdict([put(A1, 5)], [A1], {fact: Change(value, 3, math.inf)}) == []
    assert verdict([put(A1, 5)], [A1], {fact: Change(value, 3, 4), ENABLED: Change(False, 5.5)}) == []


def test_only_a_serializable_read_may_go_by_old_permissions():
    revoked = {ACCESS: Change("write", 3, 4)}
    assert verdict([get(None, 1, 5)], [], revoked) == ["a forbidden call succeeds"]
    assert verdict([get(None, 1, 5, serializable=True)], [], revoked) == []


def test_a_renewal_needs_the_keys_of_its_lease():
    calls, events = [*HELD, renew(6)], [LEASED]
    assert verdict(calls, events, {}) == []
    assert verdict(calls, events, {ACCESS: Change("read", 4, 5)}, lags=[]) == ["a forbidden call succeeds"]


@pytest.mark.parametrize(("took_s", "problems"), [(0.4, ["a forbidden call succeeds"]), (0.5, [])])
def test_a_lagging_member_renews_by_old_permissions_only_after_it_has_waited(took_s, problems):
    calls, lags = [*HELD, replace(renew(6), ended=6 + took_s)], [Lag(4, 8, 3, has_quorum=True)]
    assert verdict(calls, [LEASED], {ACCESS: Change("read", 4, 5)}, lags=lags) == problems


def test_a_refusal_needs_a_cause():
    denied = refused(request_for(A1), errors.PERMISSION_DENIED_ERROR, 5)
    assert verdict([denied], [], {}) == ["a permitted call is refused"]
    assert verdict([denied], [], {ROLE: Change(False, 5.5)}) == []
    nameless = refused(request_for(A1), errors.USER_EMPTY, 5)
    assert verdict([nameless], [], {ENABLED: Change(False, 3, 4)}) == ["a permitted call is refused"]


def test_a_token_ends_only_by_a_change_or_by_time():
    invalid = refused(request_for(A1), errors.INVALID_AUTH_TOKEN, 5)
    assert verdict([invalid], [], {}, jumps=[Jump(3, 3600)]) == ["a permitted call is refused"]
    assert verdict([invalid], [], {}, jumps=[Jump(3, 25 * 3600)]) == []
    toggled = {ENABLED: [Change(False, 1, 2), Change(True, 3, 4)]}
    assert verdict([invalid], [], toggled) == []
    assert verdict([put(A1, 5)], [A1], toggled) == ["a forbidden call succeeds"]


@pytest.mark.parametrize("password", ["old", ""])
def test_only_the_current_password_signs_in(password):
    changed = {PASSWORD: Change("new", 3, 4)}
    accepted = answered(AuthenticateRequest(name="ann", password=password), AuthenticateResponse(), 1, 5)
    assert verdict([accepted], [], changed) == ["a wrong password is accepted"]
    rejected = refused(AuthenticateRequest(name="ann", password="new"), errors.AUTH_FAILED, 5)
    assert verdict([rejected], [], changed) == ["the right password is refused"]


def test_a_watch_shows_nothing_that_was_written_after_it_was_forbidden():
    watches = [Watch("c", b"a", b"", 2, [Delivery(7, [A1])], user="ann")]
    assert verdict([put(A1, 5)], [A1], {ACCESS: Change("write", 5.5, 6)}, watches=watches) == []
    problems = verdict([put(A1, 5)], [A1], {ACCESS: Change("write", 3, 4)}, watches=watches)
    assert problems == ["a forbidden watch delivers"]


def test_holds_of_a_lock_overlap_only_after_a_jump_of_time():
    holds = [Hold("one", b"L", 0, 1, 5), Hold("other", b"L", 3.5, 4, 6)]
    assert verdict([], [], {}, holds=holds) == ["a lock has two holders"]
    assert verdict([], [], {}, holds=holds, jumps=[Jump(3, 3600)]) == []


def test_a_lease_ends_early_only_by_a_jump_of_time():
    calls, events = [*HELD, get(None, 3, 5)], [LEASED, A_GONE]
    assert verdict(calls, events, {}) == ["revision 3 has no cause"]
    assert verdict(calls, events, {}, jumps=[Jump(4, 3600)]) == []
