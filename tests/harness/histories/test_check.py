"""The checker accepts every correct history, and reports each kind of violation."""

import pytest

from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event
from tests.harness.histories.check import Verdict, check
from tests.harness.histories.examples import (
    A1,
    A1_AGAIN,
    A2,
    A_GONE,
    GRANT,
    HELD,
    LEASE,
    LEASED,
    LEASED_B,
    TTL,
    TWO_PUTS,
    B,
    answered,
    get,
    put,
    renew,
    request_for,
    stored,
)
from tests.harness.histories.records import Call, Delivery, History, Outcome, Watch
from tests.harness.histories.revisions import deletion


def swap(expected_revision, at):
    """A successful transaction that writes A2."""
    compare = rpc.Compare(key=b"a", target=rpc.Compare.MOD, mod_revision=expected_revision)
    request = rpc.TxnRequest(compare=[compare], success=[{"request_put": request_for(A2)}])
    response = rpc.TxnResponse(succeeded=True, responses=[{"response_put": {"header": {"revision": 3}}}])
    return answered(request, response, 3, at)


def delete(at):
    return answered(DELETE, rpc.DeleteRangeResponse(deleted=1), 3, at)


def unknown(request, at):
    return Call("c", request, at, at + 1)


def revoke(revision, at):
    return answered(rpc.LeaseRevokeRequest(ID=LEASE), rpc.LeaseRevokeResponse(), revision, at)


DELETE, DELETE_ALL = rpc.DeleteRangeRequest(key=b"a"), rpc.DeleteRangeRequest(key=b"a", range_end=b"\0")
LATE_B, LATE_LEASED_B = stored(b"b", b"3", 4), stored(b"b", b"2", 4, lease=LEASE)

RIGHT = {
    "an old value during a write": ([*TWO_PUTS, get(A1, 2, 2.5)], [A1, A2]),
    "an old value if serializable": ([*TWO_PUTS, get(A1, 2, 9, serializable=True)], [A1, A2]),
    "a transaction": ([put(A1, 0), swap(2, 2)], [A1, A2]),
    "unknown and never done": ([unknown(request_for(A1), 0)], []),
    "unknown and done late": ([unknown(request_for(A1), 0), get(None, 1, 5), get(A1, 2, 9)], [A1]),
    "unknown deletes that fit in one way": (
        [put(A1, 0), unknown(DELETE_ALL, 2), unknown(DELETE, 2), put(LATE_B, 4)],
        [A1, A_GONE, LATE_B, deletion(b"b", 5)],
    ),
    "an expiry": ([*HELD, get(None, 3, TTL), renew(TTL, 0)], [LEASED, A_GONE]),
    "a revocation": ([*HELD, revoke(3, 4), get(None, 3, 6)], [LEASED, A_GONE]),
}
WRONG = {
    "a stale read": ([*TWO_PUTS, get(A1, 2, 4)], [A1, A2], "stale"),
    "a stale read with a new header": ([*TWO_PUTS, get(A1, 3, 4)], [A1, A2], "wrong answer"),
    "reads that go back": ([unknown(request_for(A1), 0), get(A1, 2, 2), get(None, 1, 4)], [A1], "stale"),
    "writes out of order": ([put(A2, 0), put(A1, 2)], [A1, A2], "stale"),
    "a read of the future": ([get(A1, 2, 0), unknown(request_for(A1), 2)], [A1], "no cause"),
    "a lost write": (TWO_PUTS, [A1], "lost"),
    "a replaced write": ([*TWO_PUTS, unknown(request_for(B), 4)], [A1, B], "lost"),
    "a write done twice": ([put(A1, 0)], [A1, A1_AGAIN], "no cause"),
    "an unknown write done twice": ([unknown(request_for(A1), 0)], [A1, A1_AGAIN], "no cause"),
    "a refused write done": ([Call("c", request_for(A1), 0, 1, Outcome.NOT_DONE)], [A1], "no cause"),
    "a false condition": ([put(A1, 0), swap(1, 2)], [A1, A2], "wrong answer"),
    "one key deleted by two": ([put(A1, 0), delete(2), delete(2)], [A1, A_GONE], "two writes"),
    "a skipped revision": ([put(B, 0)], [B], "follows"),
    "an early expiry": ([*HELD, get(None, 3, 5)], [LEASED, A_GONE], "no cause"),
    "a forgotten renewal": ([*HELD, renew(8), get(None, 3, 12)], [LEASED, A_GONE], "no cause"),
    "half an expiry": ([*HELD, put(LEASED_B, 4)], [LEASED, LEASED_B, deletion(b"a", 4)], "no cause"),
    "an ended lease in use": ([*HELD, put(LATE_LEASED_B, 20)], [LEASED, A_GONE, LATE_LEASED_B], "no cause"),
    "a revocation that leaves keys": ([*HELD, revoke(2, 4)], [LEASED], "outlive"),
    "a revoked lease renewed": ([GRANT, revoke(1, 2), renew(4)], [], "after its revocation"),
    "a lost lease": ([GRANT, renew(4, 0)], [], "is missing"),
}


@pytest.mark.parametrize(("calls", "events"), RIGHT.values(), ids=RIGHT)
def test_right_histories_pass(calls, events):
    assert check(History(calls), events).problems == []


@pytest.mark.parametrize(("calls", "events", "words"), WRONG.values(), ids=WRONG)
def test_wrong_histories_fail(calls, events, words):
    (problem,) = check(History(calls), events).problems
    assert words in problem


BOTH_GONE = [deletion(b"a", 4), deletion(b"b", 4)]


def watched(deliveries, *reads, caught_up=False):
    watch = Watch("w", b"a", b"c", 2, deliveries, caught_up)
    calls = [put(A1, 0), put(B, 2), unknown(DELETE_ALL, 4), *reads]
    return check(History(calls, [watch]), [A1, B, *BOTH_GONE])


def test_a_watch_may_lag_unless_it_has_caught_up():
    deliveries = [Delivery(5, [A1, B]), Delivery(6, progress=3)]
    assert watched(deliveries) == Verdict([], answered_writes=2, unanswered_writes=1)
    assert watched(deliveries, caught_up=True).problems
    assert not watched([*deliveries, Delivery(7, BOTH_GONE)], caught_up=True).problems


WRONG_DELIVERIES = {
    "a gap": Delivery(6, BOTH_GONE),
    "a repetition": Delivery(6, [A1]),
    "another order": Delivery(6, [*BOTH_GONE, B]),
    "half a revision": Delivery(6, [B, deletion(b"a", 4)]),
    "early progress": Delivery(6, progress=3),
    "a wrong previous version": Delivery(6, [Event(kv=B.kv, prev_kv=A1.kv)]),
}


@pytest.mark.parametrize("delivery", WRONG_DELIVERIES.values(), ids=WRONG_DELIVERIES)
def test_wrong_watches_fail(delivery):
    (problem,) = watched([Delivery(5, [A1]), delivery]).problems
    assert "the watch of w" in problem


def test_a_read_is_not_older_than_an_event_seen_before():
    (problem,) = watched([Delivery(5, [A1, B, *BOTH_GONE])], get(A1, 3, 6)).problems
    assert "stale" in problem


def test_progress_counts_as_an_event_does():
    watch = Watch("w", b"other", b"", 2, [Delivery(5, progress=3)], False)
    history = History([put(A1, 0), unknown(request_for(A2), 2), get(A1, 2, 6)], [watch])
    assert "stale" in check(history, [A1, A2]).problems[0]
    assert "the store ends at 2" in check(History([put(A1, 0)], [watch]), [A1]).problems[0]


def test_a_revocation_counts_as_a_write_does():
    leased = stored(b"a", b"1", 2, lease=LEASE)
    first, again = (
        answered(rpc.LeaseRevokeRequest(ID=LEASE), rpc.LeaseRevokeResponse(), 3, at) for at in (2, 4)
    )
    for later, words in ((get(leased, 2, 4), "stale"), (again, "twice")):
        (problem,) = check(History([put(leased, 0), first, later]), [leased, deletion(b"a", 3)]).problems
        assert words in problem


def test_a_write_of_unknown_outcome_counts_as_executed_only_if_no_other_explains_its_revision():
    first, second = unknown(DELETE, 2), unknown(DELETE_ALL, 2)
    assert check(History([put(A1, 0), first]), [A1]).executed == set()
    assert check(History([put(A1, 0), first]), [A1, A_GONE]).executed == {first}
    assert check(History([put(A1, 0), first, second]), [A1, A_GONE]).executed == set()
