"""`PendingOperations` and `Numbering` against the model of the replicated sessions, under random faults.

Streams break with sendings in flight that execute much later or never, answers are lost, doubled and
reordered, nodes refuse, sessions are forgotten, callers give up. Whatever happens (hazards 82, 87):

- no request is executed twice;
- a caller who was told "done" is right, and one who was told "not done" stays right for ever;
- every caller is told exactly once;
- a write of unknown outcome executes before every write that was started with a `first_outstanding` above its
  number, or never.
"""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    consumes,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from raftd.shared import errors
from raftd.shared.pb.session_pb2 import Reply
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.commands import Results, each_of
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, PipelineLimits
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pending import PendingOperations
from raftd.shared.session.session import Numbering
from tests.unit.clientctl.model import Cluster, StoredSession, Upstream

SESSION = 7


class Write:
    """One caller's write, and the result that the caller got."""

    def __init__(self) -> None:
        self.number = 0
        self.request = b""
        # The session's when this write was started.
        self.first_outstanding = 0
        self.told: list[Result] = []
        self.settled = False
        self.withdrawn = False


class ExactlyOnce(RuleBasedStateMachine):
    upstreams = Bundle("upstreams")

    def __init__(self) -> None:
        super().__init__()
        self.cluster = Cluster(sessions={SESSION: StoredSession()})
        self.pending = PendingOperations(PipelineLimits(message_bytes_max=100), lambda: 1.0)
        self.numbering = Numbering[Write]()
        self.now = 0.0
        self.current: Upstream | None = None
        self.results: list[Result] = []
        self.writes: list[Write] = []
        self.all_upstreams: list[Upstream] = []

    # Callers

    @rule(timeout=st.sampled_from([0.5, 1.0, 10.0]))
    def start(self, timeout: float) -> None:
        write = Write()
        (write.number,) = self.numbering.take([write])
        write.request = b"write %d" % write.number
        write.first_outstanding = self.numbering.first_outstanding
        self.writes.append(write)
        command = (write.number, Kind.PUT, write.request, self.now + timeout)
        self.pending.commands.take(SESSION, write.first_outstanding, [command], self.tell)

    def tell(self, results: Results) -> None:
        for result in map(Result._make, each_of(results)):
            (write,) = self.numbering.settle([result.sequence])
            write.settled = True
            write.told.append(result)

    @precondition(lambda self: any(self.waiting_writes()))
    @rule(data=st.data())
    def give_up(self, data: st.DataObject) -> None:
        write = data.draw(st.sampled_from(self.waiting_writes()))
        write.withdrawn = True
        self.pending.commands.withdraw(SESSION, write.number)
        self.numbering.settle([write.number])
        write.settled = True

    @rule(seconds=st.sampled_from([0.01, 0.1, 0.6]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds
        self.pending.expire(self.now)

    def waiting_writes(self) -> list[Write]:
        return [write for write in self.writes if not write.settled]

    # The network

    @precondition(lambda self: self.current is None)
    @rule(target=upstreams)
    def connect(self) -> Upstream:
        self.current = Upstream(self.cluster)
        self.all_upstreams.append(self.current)
        self.send()
        return self.current

    @precondition(lambda self: self.current is not None)
    @rule()
    def send(self) -> None:
        assert self.current is not None
        request = self.pending.next_request(self.now)
        if request is not None:
            self.current.send(request)

    @precondition(lambda self: self.current is not None)
    @rule(in_words=st.booleans())
    def lose_upstream(self, in_words: bool) -> None:
        if in_words:
            reply = Reply()
            reply.not_leader.leader = 3
            assert self.pending.receive(reply, self.now).not_leader is not None
        self.pending.on_stream_ended()
        self.current = None
        self.results.clear()

    @rule(data=st.data(), upstream=upstreams)
    def execute(self, data: st.DataObject, upstream: Upstream) -> None:
        """Execute a command, even of a broken stream: entries of a deposed leader may commit later."""
        if upstream.waiting:
            position = data.draw(st.integers(0, len(upstream.waiting) - 1))
            result = upstream.execute(position)
            if upstream is self.current:
                self.results.append(result)

    @rule(upstream=consumes(upstreams))
    def lose_what_was_sent(self, upstream: Upstream) -> None:
        upstream.waiting.clear()

    @precondition(lambda self: self.current is not None and self.current.waiting)
    @rule(data=st.data(), code=st.sampled_from([errors.UNAVAILABLE, errors.RESOURCE_EXHAUSTED]))
    def refuse(self, data: st.DataObject, code: int) -> None:
        assert self.current is not None
        position = data.draw(st.integers(0, len(self.current.waiting) - 1))
        batch, command = self.current.waiting.pop(position)
        self.results.append(Result(batch.session, command.sequence, code, outcome=Outcome.NOT_DONE))

    @precondition(lambda self: self.results)
    @rule(data=st.data(), keep=st.booleans())
    def deliver(self, data: st.DataObject, keep: bool) -> None:
        """Deliver an answer, perhaps more than once. A refusal is about one sending, and comes once."""
        position = data.draw(st.integers(0, len(self.results) - 1))
        result = self.results[position]
        if not keep or result.outcome == Outcome.NOT_DONE:
            self.results.pop(position)
        self.pending.receive(encode_reply(results=[result]), self.now)

    @precondition(lambda self: self.cluster.executed)
    @rule(chance=st.integers(0, 9))
    def session_expires(self, chance: int) -> None:
        if chance == 0:
            self.cluster.sessions.pop(SESSION, None)

    # What must hold

    @invariant()
    def nothing_is_executed_twice(self) -> None:
        assert len(self.cluster.executed) == len(set(self.cluster.executed))

    @invariant()
    def every_result_is_true_and_unique(self) -> None:
        executed = set(self.cluster.executed)
        for write in self.writes:
            assert len(write.told) == (0 if write.withdrawn or not write.settled else 1)
            for result in write.told:
                assert result.sequence == write.number
                if result.outcome == Outcome.DEFINITE:
                    assert write.request in executed
                elif result.outcome in (Outcome.NOT_DONE, Outcome.SESSION_EXPIRED):
                    assert write.request not in executed

    @invariant()
    def what_was_given_up_comes_first_or_never(self) -> None:
        positions = {request: position for position, request in enumerate(self.cluster.executed)}
        executed = [write for write in self.writes if write.request in positions]
        for late in executed:
            for early in executed:
                if early.number < late.first_outstanding:
                    assert positions[early.request] < positions[late.request]

    @invariant()
    def bounds_are_counted_right(self) -> None:
        assert self.pending.totals.operations == len(self.waiting_writes())
        sizes = [len(write.request) + COMMAND_BYTES_OVERHEAD for write in self.waiting_writes()]
        assert self.pending.totals.size == sum(sizes)

    def teardown(self) -> None:
        """When the faults end, every pending write is answered, and delayed sendings change nothing more."""
        if self.current is not None:
            self.lose_upstream(False)
        self.now = max(self.now, self.pending.paused_until)
        upstream = Upstream(self.cluster)
        while (request := self.pending.next_request(self.now)) is not None:
            upstream.send(request)
            while upstream.waiting:
                self.pending.receive(encode_reply(results=[upstream.execute(0)]), self.now)
        assert self.pending.totals.operations == 0
        for lingering in self.all_upstreams:
            while lingering.waiting:
                lingering.execute(0)
        self.nothing_is_executed_twice()
        self.every_result_is_true_and_unique()
        self.what_was_given_up_comes_first_or_never()


TestExactlyOnce = pytest.mark.slow(ExactlyOnce.TestCase)
TestExactlyOnce.settings = settings(max_examples=2 * settings.default.max_examples)


def test_a_sample_of_histories() -> None:
    run_state_machine_as_test(ExactlyOnce, settings=settings(max_examples=30))
