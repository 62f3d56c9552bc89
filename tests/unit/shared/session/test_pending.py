"""Tests of `PendingOperations` alone: answers, deadlines and ends. There is no clock and no stream."""

from itertools import pairwise

import pytest

from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import PutResponse
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.commands import Results, each_of
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, DEADLINE_GRAIN_S, PipelineLimits
from raftd.shared.session.messages import Kind, Outcome, ReadResult, Result, Written
from tests.support.session_messages import asked
from tests.unit.shared.session.pending import INF, add, add_read, answer, operations, sequences


@pytest.mark.parametrize("code", [errors.OK, errors.INVALID_ARGUMENT])
def test_a_definite_result_is_passed_on(code: int) -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    pending.next_request(0.0)
    digest = pending.receive(answer(Outcome.DEFINITE, code), 0.0)
    assert digest.served
    assert results[0].code == code
    assert pending.totals.operations == 0


@pytest.mark.parametrize("withdrawn", [0, 2])
def test_batched_puts_get_one_result_each(withdrawn: int) -> None:
    """Also when one caller has left, and when the answer comes twice."""
    pending, results = operations(), list[Result]()
    for number in (1, 2, 3):
        add(pending, number, results)
    pending.next_request(0.0)
    if withdrawn:
        pending.commands.withdraw(7, withdrawn)
    reply = encode_reply(written=[Written(7, (1, 2, 3), 9)])
    assert pending.receive(reply, 0.0).served
    assert not pending.receive(reply, 0.0).served
    revisions = {r.sequence: PutResponse.FromString(r.body).header.revision for r in results}
    assert revisions == {number: 8 + number for number in (1, 2, 3) if number != withdrawn}
    assert len(revisions) == len(results)
    assert (pending.totals.operations, pending.totals.size, pending.commands.sent) == (0, 0, 0)


@pytest.mark.parametrize("sent", [False, True])
@pytest.mark.parametrize("request_bytes", [1, 100])
def test_a_number_repeated_with_another_request_leaves_the_size_right(sent: bool, request_bytes: int) -> None:
    """Otherwise one client could use up the capacity of all others, or evade the bound."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=1.0, request=bytes(10))
    if sent:
        pending.next_request(0.0)
    add(pending, 1, results, deadline=2.0, request=bytes(request_bytes))
    assert pending.totals.size == 10 + COMMAND_BYTES_OVERHEAD
    pending.next_request(0.0)
    pending.receive(answer(Outcome.DEFINITE, errors.OK), 0.0)
    assert pending.totals.size == 0


def test_answers_to_unknown_numbers_are_ignored() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    pending.next_request(0.0)
    pending.receive(answer(Outcome.DEFINITE, errors.OK), 0.0)
    pending.receive(answer(Outcome.DEFINITE, errors.OK), 0.0)
    pending.receive(encode_reply(read_results=[ReadResult(id=99)]), 0.0)
    assert len(results) == 1


@pytest.mark.parametrize("outcome", [Outcome.NOT_DONE, Outcome.UNKNOWN])
def test_unavailable_is_sent_again_after_a_pause(outcome: Outcome) -> None:
    pending, results = operations(), list[Result]()
    for sequence in (1, 2, 3):
        add(pending, sequence, results)
    pending.next_request(0.0)
    digest = pending.receive(
        encode_reply(
            results=[
                Result(session=7, sequence=sequence, outcome=outcome, code=errors.UNAVAILABLE)
                for sequence in (1, 2)
            ]
        ),
        0.0,
    )
    assert digest.unavailable
    assert not digest.served
    assert pending.next_request(0.0) is None
    assert sequences(pending.next_request(pending.paused_until)) == [(7, [1, 2])]
    assert not results


def test_unavailable_is_final_near_the_deadline() -> None:
    """Servers answer UNAVAILABLE 20 ms before the deadline. Sending again would turn "not done" into
    "unknown".
    """
    pending, results, reads = operations(), list[Result](), list[ReadResult]()
    add(pending, 1, results, deadline=1.0)
    add_read(pending, reads, deadline=1.0)
    pending.next_request(0.0)
    digest = pending.receive(
        encode_reply(
            results=[
                Result(session=7, sequence=1, outcome=Outcome.NOT_DONE, code=errors.UNAVAILABLE, text="why")
            ],
            read_results=[ReadResult(id=1, code=errors.UNAVAILABLE, text="why")],
        ),
        0.98,
    )
    assert [(result.outcome, result.text) for result in results] == [(Outcome.NOT_DONE, "why")]
    assert [read.text for read in reads] == ["why"]
    assert (digest.unavailable, digest.served, pending.totals.operations) == (True, False, 0)


def test_unavailable_is_not_final_for_a_write_that_may_have_been_done() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=1.0)
    pending.next_request(0.0)
    pending.on_stream_ended()
    pending.next_request(0.1)
    pending.receive(answer(Outcome.NOT_DONE, errors.UNAVAILABLE), 0.98)
    assert not results
    pending.expire(1.1)
    assert [result.outcome for result in results] == [Outcome.UNKNOWN]


def test_pauses_double_up_to_a_bound_and_start_afresh_after_an_answer() -> None:
    """Hazard 95."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    add(pending, 2, results)
    now, pauses = 0.0, []
    for _ in range(7):
        pending.next_request(now)
        pending.receive(answer(Outcome.NOT_DONE, errors.UNAVAILABLE), now)
        pauses.append(pending.paused_until - now)
        now = pending.paused_until
    assert pauses == pytest.approx([0.02, 0.04, 0.08, 0.16, 0.32, 0.32, 0.32])
    pending.next_request(now)
    pending.receive(answer(Outcome.DEFINITE, errors.OK, sequence=2), now)
    pending.receive(answer(Outcome.NOT_DONE, errors.UNAVAILABLE), now)
    assert pending.paused_until - now == pytest.approx(0.02)


@pytest.mark.parametrize(
    ("outcome", "code", "told"),
    [
        (Outcome.NOT_DONE, errors.RESOURCE_EXHAUSTED, Outcome.NOT_DONE),
        (Outcome.NOT_DONE, errors.INVALID_ARGUMENT, Outcome.NOT_DONE),
        (Outcome.UNKNOWN, errors.UNKNOWN, Outcome.UNKNOWN),
        (Outcome.SESSION_EXPIRED, errors.FAILED_PRECONDITION, Outcome.SESSION_EXPIRED),
    ],
)
def test_outcomes_after_a_single_attempt(outcome: Outcome, code: int, told: Outcome) -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    pending.next_request(0.0)
    pending.receive(answer(outcome, code), 0.0)
    assert [(result.outcome, result.text) for result in results] == [(told, "text")]


@pytest.mark.parametrize(
    ("outcome", "code", "told"),
    [
        # Too busy now says nothing of the earlier sending: ask again.
        (Outcome.NOT_DONE, errors.RESOURCE_EXHAUSTED, None),
        # No node would have executed this one.
        (Outcome.NOT_DONE, errors.INVALID_ARGUMENT, Outcome.NOT_DONE),
        (Outcome.SESSION_EXPIRED, errors.FAILED_PRECONDITION, Outcome.UNKNOWN),
    ],
)
def test_outcomes_after_a_retry(outcome: Outcome, code: int, told: Outcome | None) -> None:
    """Hazard 87: a "not done" is about one sending, and an earlier one may have been executed."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    pending.next_request(0.0)
    pending.on_stream_ended()
    pending.next_request(0.0)
    pending.receive(answer(outcome, code), 0.0)
    assert [result.outcome for result in results] == ([] if told is None else [told])


@pytest.mark.parametrize("error", [errors.NO_SPACE, errors.CORRUPT, errors.TOO_MANY_REQUESTS])
def test_a_retry_that_the_leader_rejects_is_no_reason_to_leave_it(error: errors.Error) -> None:
    """A follower would hand back the next write, too, whose outcome would then be unknown, and so forever."""
    pending = operations()
    add(pending, 1, [])
    pending.next_request(0.0)
    pending.on_stream_ended()
    pending.next_request(0.0)
    summary = pending.receive(answer(Outcome.NOT_DONE, error.code), 0.0)
    assert (summary.again, summary.unavailable) == (True, False)


def test_a_refused_attempt_does_not_count() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=1.0)
    pending.next_request(0.0)
    pending.receive(answer(Outcome.NOT_DONE, errors.UNAVAILABLE), 0.0)
    pending.expire(1.0)
    assert [result.outcome for result in results] == [Outcome.NOT_DONE]


def test_kept_reads_go_to_the_next_upstream() -> None:
    pending, kept = operations(), list[ReadResult]()
    add_read(pending, kept, read_id=8, txn=True, min_revision=5)
    request = pending.next_request(0.0)
    assert request is not None
    assert [(read.txn, read.min_revision) for read in asked(request).reads] == [(True, 5)]
    pending.on_stream_ended()
    request = pending.next_request(0.0)
    assert request is not None
    (read,) = asked(request).reads
    pending.receive(encode_reply(read_results=[ReadResult(id=read.id, code=errors.OUT_OF_RANGE)]), 0.0)
    assert [(result.id, result.code) for result in kept] == [(8, errors.OUT_OF_RANGE)]


def test_not_leader_comes_after_the_results_beside_it() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    add(pending, 2, results)
    pending.next_request(0.0)
    reply = answer(Outcome.DEFINITE, errors.OK)
    reply.not_leader.CopyFrom(NotLeader(leader=2, term=3))
    assert pending.receive(reply, 0.0).not_leader == NotLeader(leader=2, term=3)
    pending.on_stream_ended()
    assert [result.sequence for result in results] == [1]
    assert sequences(pending.next_request(0.0)) == [(7, [2])]


# Ends


def test_resending_keeps_the_order() -> None:
    pending, results = operations(PipelineLimits(message_bytes_max=100)), list[Result]()
    for sequence in range(1, 11):
        add(pending, sequence, results)
    pending.next_request(0.0)
    pending.on_stream_ended()
    sent = []
    while (request := pending.next_request(0.0)) is not None:
        sent += sequences(request)[0][1]
    assert sent == list(range(1, 11))


def test_upstream_without_the_service_leaves_no_doubt() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results)
    pending.next_request(0.0)
    pending.on_stream_ended(unprocessed=True)
    pending.end_all(errors.UNIMPLEMENTED, "no such service")
    assert [(result.outcome, result.code) for result in results] == [(Outcome.NOT_DONE, errors.UNIMPLEMENTED)]


def test_expiry_ends_what_is_due_and_only_that() -> None:
    pending, results = operations(), list[Result]()
    for sequence in range(1, 6):
        add(pending, sequence, results, deadline=float(sequence))
    pending.next_request(0.0)
    pending.expire(3.0)
    assert [result.sequence for result in results] == [1, 2, 3]
    assert {result.outcome for result in results} == {Outcome.UNKNOWN}
    assert pending.nearest_deadline() == pytest.approx(4.0)
    assert (pending.totals.operations, pending.totals.size) == (2, 2 * (COMMAND_BYTES_OVERHEAD + 1))


def test_what_is_past_its_deadline_is_not_sent() -> None:
    """Hazard 92."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=1.0)
    add(pending, 2, results, deadline=2.0)
    assert sequences(pending.next_request(1.5)) == [(7, [2])]
    assert [result.outcome for result in results] == [Outcome.NOT_DONE]


def test_finished_operations_leave_no_deadline_behind() -> None:
    pending, results = operations(), list[Result]()
    for sequence in range(1, 1001):
        add(pending, sequence, results, deadline=sequence / 100)
        pending.next_request(0.0)
        pending.receive(answer(Outcome.DEFINITE, errors.OK, sequence), 0.0)
    pending.expire(0.01)
    assert pending.nearest_deadline() == INF
    assert len(results) == 1000


# The second, in grains, is a whole number once rounded, and that many grains are less than it: whoever looked
# then would find nothing due, and look again at once.
@pytest.mark.parametrize("deadline", [1.0001, 15.975000000000001])
def test_deadlines_are_never_early_and_at_most_one_granule_late(deadline: float) -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=deadline)
    due = pending.nearest_deadline()
    assert deadline <= due <= deadline + DEADLINE_GRAIN_S
    pending.expire(deadline - DEADLINE_GRAIN_S)
    assert not results
    pending.expire(due)
    assert results


def test_withdrawn_before_sending_is_never_sent() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=5.0)
    pending.commands.withdraw(7, 1)
    assert pending.next_request(0.0) is None
    assert (pending.totals.operations, pending.totals.size) == (0, 0)


def test_ending_all_reports_which_operations_may_have_been_executed() -> None:
    pending, results, reads = operations(), list[Result](), list[ReadResult]()
    add(pending, 1, results)
    pending.next_request(0.0)
    add(pending, 2, results)
    add_read(pending, reads)
    pending.end_all(errors.UNAVAILABLE, "stopping")
    assert [(r.sequence, r.outcome) for r in results] == [(1, Outcome.UNKNOWN), (2, Outcome.NOT_DONE)]
    assert [(read.code, read.text) for read in reads] == [(errors.UNAVAILABLE, "stopping")]


def test_capacity_counts_operations_and_bytes() -> None:
    pending, results = operations(PipelineLimits(operations_max=2, bytes_max=1000)), list[Result]()
    assert pending.has_capacity(10_000), "a large one is taken when nothing else is there"
    add(pending, 1, results, request=b"x" * 500)
    assert pending.has_capacity(400)
    assert not pending.has_capacity(600)
    add(pending, 2, results)
    assert not pending.has_capacity(0)


def test_results_come_once_even_if_callbacks_add_and_end_operations() -> None:
    pending, told = operations(), list[Result]()

    def retry(results: Results) -> None:
        (result,) = map(Result._make, each_of(results))
        told.append(result)
        if result.sequence < 3:
            pending.commands.take(7, 1, [(result.sequence + 1, Kind.PUT, b"", INF)], retry)

    pending.commands.take(7, 1, [(1, Kind.PUT, b"", 1.0)], retry)
    pending.expire(1.0)
    pending.end_all(errors.UNAVAILABLE, "")
    pending.end_all(errors.UNAVAILABLE, "")
    assert all(a.sequence + 1 == b.sequence for a, b in pairwise(told))
    assert len(told) == 3
