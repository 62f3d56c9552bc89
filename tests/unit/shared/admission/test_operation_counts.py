"""Each operation of a session stream counts once, however it is batched, repeated or abandoned."""

import random
from collections import Counter

import pytest

from raftd.serving.admission.operation_counts import READS, UNANSWERED_S_MAX, OperationCounts
from raftd.serving.transport.call_counters import Traffic
from raftd.serving.transport.local_calls import own_call
from raftd.serving.usage.operations import OF_KIND
from raftd.shared.errors import DEADLINE_EXCEEDED, NOT_FOUND, OK, UNAVAILABLE
from raftd.shared.limits import DEADLINE_MARGIN_S
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Read, ReadResult, Result, Written

SESSION = 7


class Stream:
    def __init__(self):
        self.traffic = Traffic()
        self.counts = OperationCounts(self.traffic, own_call())

    def send(self, *numbers, timeout_ms=5000):
        commands = [Command(number, Kind.PUT, b"", timeout_ms) for number in numbers]
        self.counts.on_commands(Batch.of(SESSION, 1, commands))

    def answer(self, number, code=OK, outcome=Outcome.DEFINITE):
        self.counts.on_results([Result(SESSION, number, code, outcome=outcome)])

    def counted(self):
        return {
            (method.path.rpartition("/")[2], code): count
            for method, calls in self.traffic.methods()
            for code, count in enumerate(calls.ended)
            if count
        }


@pytest.mark.parametrize("seed", range(5))
async def test_results_in_any_order_and_grouping_count_by_method_and_code(mock_clock, seed):
    stream, rng, expected = Stream(), random.Random(seed), Counter()
    results, read_results = [], []
    for first in range(1, 200, 10):
        numbers, session = range(first, first + 10), rng.choice([1, 2])
        kinds = rng.sample(list(OF_KIND), rng.choice([1, 3]))
        commands = [Command(number, rng.choice(kinds)) for number in numbers]
        reads = [Read(number, b"", txn=rng.random() < 0.2) for number in numbers]
        for _ in range(rng.choice([1, 2])):
            stream.counts.on_commands(Batch.of(session, 1, commands))
            stream.counts.on_reads(reads, numbers)
        for command, read in zip(commands, reads, strict=True):
            code = rng.choice([OK, OK, NOT_FOUND])
            results += [Result(session, command.sequence, code)] * rng.choice([1, 2])
            read_results.append(ReadResult(read.id, code))
            expected.update([(OF_KIND[command.kind], code), ("Txn" if read.txn else "Range", code)])
    rng.shuffle(results)
    rng.shuffle(read_results)
    for first in range(0, len(results), 17):
        stream.counts.on_results(results[first : first + 17])
        stream.counts.on_read_results(read_results[first : first + 17])
    mock_clock.jump(2 * UNANSWERED_S_MAX)
    stream.counts.expire()
    assert stream.counted() == expected
    assert all(calls.started == sum(calls.ended) for _, calls in stream.traffic.methods())


async def test_each_successful_write_is_timed_from_its_own_arrival(mock_clock):
    stream = Stream()
    stream.send(1, 2, 3)
    mock_clock.jump(1)
    stream.send(4, 5)
    mock_clock.jump(0.25)
    stream.counts.on_written(Written(SESSION, (1, 2, 3, 4), 10))
    stream.answer(5, NOT_FOUND)
    buckets = dict(stream.traffic.write_durations.cumulative())
    assert (buckets["0.5"], buckets["2.0"], buckets["+Inf"]) == (1, 4, 4)
    assert stream.traffic.write_durations.sum_s == pytest.approx(4)


@pytest.mark.parametrize("end", ["late answer", "no answer", "client leaves"])
async def test_a_timeout_that_only_the_client_sees_counts(mock_clock, end):
    stream = Stream()
    stream.send(1)
    if end == "client leaves":
        mock_clock.jump(5 - DEADLINE_MARGIN_S / 2)
        stream.counts.abandon_commands()
    else:
        mock_clock.jump(6)
    if end == "no answer":
        stream.counts.expire()
        assert stream.counted()
    stream.answer(1)
    assert stream.counted() == {("Put", DEADLINE_EXCEEDED): 1}


async def test_what_the_client_repeats_elsewhere_does_not_count(mock_clock):
    stream = Stream()
    stream.send(1, 2)
    stream.counts.on_reads([Read(1, b"", remaining_ms=5000)], [1])
    stream.answer(1, NOT_FOUND, Outcome.SESSION_EXPIRED)
    stream.counts.abandon_commands()
    stream.counts.abandon(READS)
    mock_clock.jump(6)
    stream.counts.expire()
    assert stream.counted() == {}


async def test_only_the_last_attempt_counts_unless_there_is_no_timeout(mock_clock):
    stream = Stream()
    for timeout_ms in (5000, 3000, 20):
        stream.send(1, timeout_ms=timeout_ms)
        stream.answer(1, UNAVAILABLE, Outcome.NOT_DONE)
    assert stream.counted() == {("Put", UNAVAILABLE): 1}
    for _ in range(3):
        stream.send(2, timeout_ms=0)
        stream.answer(2, UNAVAILABLE, Outcome.NOT_DONE)
    assert stream.counted() == {("Put", UNAVAILABLE): 4}


async def test_a_write_with_an_unknown_outcome_counts_once_although_it_is_retried_to_the_end(mock_clock):
    stream = Stream()
    for timeout_ms in (20, 10):
        stream.send(1, timeout_ms=timeout_ms)
        stream.answer(1, UNAVAILABLE, Outcome.UNKNOWN)
    mock_clock.jump(1)
    stream.counts.expire()
    assert stream.counted() == {("Put", UNAVAILABLE): 1}
