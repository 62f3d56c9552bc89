"""Tests of `PendingOperations` alone: the content of messages. There is no clock and no stream."""

import pytest

from raftd.shared import errors
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import Request
from raftd.shared.session.codec import encode_reply, encode_request
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, REMAINING_MS_MAX, PipelineLimits
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Result
from raftd.shared.transport.options import RECEIVE_BYTES
from tests.support.session_messages import asked
from tests.unit.shared.session.pending import INF, add, add_read, answer, operations, sequences


def test_one_batch_per_session_with_its_first_outstanding() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 4, results, session=7, first_outstanding=4)
    add(pending, 9, results, session=8, first_outstanding=2)
    add(pending, 6, results, session=7, first_outstanding=5)
    request = pending.next_request(0.0)
    assert request is not None
    assert sequences(request) == [(7, [4, 6]), (8, [9])]
    assert [batch.first_outstanding for batch in asked(request).batches] == [5, 2]
    assert pending.next_request(0.0) is None


def test_first_outstanding_never_goes_back() -> None:
    pending, results = operations(), list[Result]()
    add(pending, 4, results, first_outstanding=4)
    add(pending, 5, results, first_outstanding=3)
    request = pending.next_request(0.0)
    assert request is not None
    assert asked(request).batches[0].first_outstanding == 4


def test_registrations_travel_alone_under_numbers_of_our_own() -> None:
    pending, results = operations(), list[Result]()
    for _ in range(2):
        pending.commands.register(INF, results.append)
    request = pending.next_request(0.0)
    assert sequences(request) == [(0, [1]), (0, [2])]
    pending.receive(encode_reply(results=[Result(sequence=2), Result(sequence=1)]), 0.0)
    assert [result[:2] for result in results] == [(0, 2), (0, 1)]


def test_messages_are_bounded_and_nothing_is_lost_between_them() -> None:
    """Hazard 90: no message is larger than the server accepts."""
    limits = PipelineLimits(message_bytes_max=1000)
    pending, results = operations(limits), list[Result]()
    for sequence in range(1, 101):
        add(pending, sequence, results, request=b"x" * 100)
        add_read(pending, [], request=b"y" * 100)
    sent, reads = [], []
    while (request := pending.next_request(0.0)) is not None:
        assert request.ByteSize() <= limits.message_bytes_max + 20
        sent += [sequence for _, found in sequences(request) for sequence in found]
        reads += [read.id for read in asked(request).reads]
    assert sent == list(range(1, 101))
    assert len(reads) == 100
    assert reads == sorted(set(reads))


def test_neither_reads_nor_commands_starve() -> None:
    pending, results = operations(PipelineLimits(message_bytes_max=1000)), list[Result]()
    for sequence in range(1, 51):
        add(pending, sequence, results, request=b"x" * 100)
        add_read(pending, [], request=b"y" * 100)
    request = pending.next_request(0.0)
    assert request is not None
    assert asked(request).reads
    assert asked(request).batches


@pytest.mark.parametrize("first", ["large", "small"])
def test_larger_than_a_message_travels_alone(first: str) -> None:
    pending, results = operations(PipelineLimits(message_bytes_max=1000)), list[Result]()
    sizes = {"large": b"x" * 5000, "small": b"x"}
    add(pending, 1, results, request=sizes.pop(first))
    add(pending, 2, results, request=sizes.popitem()[1])
    assert sequences(pending.next_request(0.0)) == [(7, [1])]
    assert sequences(pending.next_request(0.0)) == [(7, [2])]


def test_the_largest_message_fits_whatever_it_is_made_of() -> None:
    """Hazard 90: a message that the server does not accept would be sent again for ever."""
    pending, results = operations(), list[Result]()
    largest = bytes(REQUEST_BYTES_MAX)
    for sequence in (1, 2):
        add(pending, sequence, results, request=largest)
        add_read(pending, [], request=largest)
    for session in range(1 << 63, (1 << 63) + 9000):
        add(pending, 1 << 63, results, session=session, first_outstanding=1 << 63, request=b"")
    messages = 0
    while (request := pending.next_request(0.0)) is not None:
        messages += 1
        assert request.ByteSize() < RECEIVE_BYTES // 2
    assert messages > 4
    add(pending, 3, results, request=largest + b"x")
    with pytest.raises(AssertionError, match="a message of"):
        pending.next_request(0.0)


def test_command_overhead_is_never_more_than_counted() -> None:
    """A message's size is bounded by a sum of estimates, so each must be an upper bound."""
    highest = (1 << 64) - 1
    command = Command(highest, Kind.COMPACT_STEP, bytes(1 << 17), highest)
    sizes = [
        encode_request([Batch.of(highest, highest, [command] * count)]).ByteSize()
        - count * len(command.request)
        for count in (20, 21)
    ]
    assert sizes[1] - sizes[0] <= COMMAND_BYTES_OVERHEAD


def test_remaining_time_is_computed_for_each_attempt() -> None:
    """Hazard 92: the server learns how long the caller will wait."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=10.0)
    add(pending, 2, results)
    request = pending.next_request(9.0)
    assert request is not None
    assert [command.remaining_ms for command in asked(request).batches[0].commands] == [1000, 0]
    pending.on_stream_ended()
    request = pending.next_request(9.9999)
    assert request is not None
    assert [command.remaining_ms for command in asked(request).batches[0].commands] == [1, 0]


@pytest.mark.parametrize("deadline", [1e17, 1e300])
def test_any_deadline_fits_a_message(deadline: float) -> None:
    """A deadline that cannot be encoded would end the program, or block the rest of its message."""
    pending, results = operations(), list[Result]()
    add(pending, 1, results, deadline=deadline)
    add_read(pending, [], deadline=deadline)
    batches, reads = asked(pending.next_request(1.0) or Request())
    assert batches[0].remaining_ms == (REMAINING_MS_MAX,)
    assert reads[0].remaining_ms == REMAINING_MS_MAX


# Answers


def test_a_number_that_waits_is_not_sent_twice() -> None:
    """A client on a new connection repeats its commands, and gets the results there. The state machine need
    not see both.
    """
    pending, first, second = operations(), list[Result](), list[Result]()
    add(pending, 1, first, deadline=1.0)
    pending.next_request(0.0)
    add(pending, 1, second, deadline=2.0)
    assert pending.totals.operations == 1
    assert pending.next_request(0.0) is None
    add(pending, 1, [], session=8)
    assert sequences(pending.next_request(0.0)) == [(8, [1])]
    pending.expire(1.5)
    assert not second
    pending.receive(answer(Outcome.DEFINITE, errors.OK), 1.5)
    assert not first
    assert len(second) == 1


def test_sessions_take_turns() -> None:
    """A session with thousands of commands delays the others by one message at most."""
    pending, results = operations(PipelineLimits(message_operations_max=10)), list[Result]()
    for sequence in range(1, 26):
        add(pending, sequence, results, session=7)
    for session in (8, 9):
        add(pending, 1, results, session=session)
    sent = []
    while (request := pending.next_request(0.0)) is not None:
        sent.append([(session, len(numbers)) for session, numbers in sequences(request)])
    assert sent == [[(7, 10)], [(8, 1), (9, 1), (7, 8)], [(7, 7)]]
