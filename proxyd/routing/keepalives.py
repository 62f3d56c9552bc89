"""Sends the keepalives of all clients on one stream to the leader, and on a new one when the leader changes.

Repeating a keepalive does no harm, and several for one lease are as good as one: those that wait to be sent
become one request. `raftd.shared.frontend.lease` serves the clients' streams.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused, ignore, is_permanent
from proxyd.routing.deadlines import timeout_error
from proxyd.routing.failover import pause
from proxyd.routing.unary_calls import Nodes
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import MessageStream, StreamEnded

KEEP_ALIVE = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name["LeaseKeepAlive"]


class _Waiter(Protocol):
    def answered(self, reply: LeaseKeepAliveResponse | Status) -> None:
        """Take the answer to one of its questions."""


class _Task:
    """Waits until all its questions are answered."""

    __slots__ = ("_answered", "_left")

    def __init__(self, questions: int) -> None:
        self._left = questions
        self._answered = trio.Event()

    async def wait(self) -> None:
        await self._answered.wait()

    def answered(self, reply: LeaseKeepAliveResponse | Status) -> None:
        self._left -= 1
        if not self._left:
            self._answered.set()


class _Started:
    """A call that has no task, and asks one question."""

    __slots__ = ("_call", "_question", "_started", "since")

    def __init__(self, call: Call, question: "_Question", started: "dict[_Started, None]") -> None:
        self.since = trio.current_time()
        self._call = call
        self._question = question
        self._started = started
        started[self] = None
        question.add(self)
        call.withdraw = self.withdraw

    def answered(self, reply: LeaseKeepAliveResponse | Status) -> None:
        if self in self._started:
            try:
                self.withdraw()
                if isinstance(reply, Status):
                    self._call.end(reply)
                else:
                    self._call.answer_message(reply)
            except Exception as error:
                self._call.fail(error)

    def withdraw(self) -> None:
        """Idempotent."""
        if self in self._started:
            del self._started[self]
            self._question.waiting -= 1

    def run_handler(self) -> None:
        self.withdraw()
        self._call.run_handler()


class _Question:
    """A question about one lease. The answer is for all who asked before the question was sent. `waiting` is
    the number of those who have not given up."""

    __slots__ = ("_earlier", "_waiters", "reply", "waiting")

    def __init__(self) -> None:
        self.waiting = 0
        self.reply: LeaseKeepAliveResponse | Status | None = None
        self._waiters: list[_Waiter] = []
        self._earlier: _Question | None = None

    def add(self, waiter: _Waiter) -> None:
        self.waiting += 1
        self._waiters.append(waiter)

    def settle(self, reply: LeaseKeepAliveResponse | Status) -> None:
        self.reply = reply
        for waiter in self._waiters:
            waiter.answered(reply)
        if self._earlier is not None:
            self._earlier.settle(reply)

    def take_over(self, earlier: "_Question") -> None:
        """Answer an earlier question about the same lease too, which was sent in vain."""
        self.waiting += earlier.waiting
        self._earlier = earlier


class KeepAlives:
    """Invariant: an unanswered question is in `_unsent` or in `_sent`, by the id of its lease."""

    def __init__(self, table: LeaderTable, nodes: Nodes, refused: Refused = ignore) -> None:
        self._refused = refused
        self._table = table
        self._nodes = nodes
        self._unsent: dict[int, _Question] = {}
        self._sent: dict[int, _Question] = {}
        self._work = trio.Event()
        self._started: dict[_Started, None] = {}
        """The oldest first."""
        self._some_started = trio.Event()

    def start(self, request: LeaseKeepAliveRequest, call: Call) -> bool:
        """Answer one keepalive of a client's stream without a task. Return False if no leader is known."""
        if self._table.leader is None:
            return False
        _Started(call, self._question(request.ID), self._started)
        self._some_started.set()
        return True

    async def renew(self, leases: Sequence[int], deadline: float) -> list[LeaseKeepAliveResponse]:
        """Return the leader's answer for each lease, up to the first refused one. Raises Status if that is
        the first of all, if an answer has not come in time, or if too much is pending. `deadline` is on
        Trio's clock, and finite."""
        waiter = _Task(len(leases))
        questions: list[_Question] = []
        try:
            for lease in leases:
                question = self._question(lease)
                question.add(waiter)
                questions.append(question)
            with trio.move_on_at(deadline):
                await waiter.wait()
        finally:
            for question in questions:
                question.waiting -= 1
        replies: list[LeaseKeepAliveResponse] = []
        for question in questions:
            reply = question.reply
            if reply is None:
                raise Status(*timeout_error(self._table))
            if isinstance(reply, Status):
                if replies:
                    break
                raise Status(reply.code, reply.text)
            replies.append(reply)
        return replies

    def _question(self, lease: int) -> _Question:
        """Return the question about a lease that is sent next. Raises Status if too much is pending."""
        question = self._unsent.get(lease)
        if question is None:
            if len(self._unsent) + len(self._sent) >= config.MAX_KEEP_ALIVES:
                raise Status(*errors.TOO_MANY_REQUESTS)
            question = self._unsent[lease] = _Question()
            self._work.set()
        return question

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_leaders)
            nursery.start_soon(self._hand_over_late)

    async def _hand_over_late(self) -> None:
        """Let calls without a task that wait for long go on with one."""
        while True:
            await self._some_started.wait()
            await trio.sleep(config.KEEP_ALIVE_LATE_S)
            late_since = trio.current_time() - config.KEEP_ALIVE_LATE_S
            for started in list(self._started):
                if started.since > late_since:
                    break
                started.run_handler()
            if not self._started:
                self._some_started = trio.Event()

    async def _ask_leaders(self) -> None:
        while True:
            while not self._unsent:
                self._work = trio.Event()
                await self._work.wait()
            links = self._nodes.links_to_leader()
            if not (links and await self._follow(links[0])):
                await pause(self._table)

    async def _follow(self, link: NodeLink) -> bool:
        """Use the stream until it ends, or another node leads. Return True if it has ended with a refusal
        that answered a question, so that the others can be sent again at once."""
        is_answered = False
        with self._table.as_long_as(lambda: self._table.leader_address() in (None, link.address)):
            async with trio.open_nursery() as nursery:
                try:
                    async with link.stream(KEEP_ALIVE) as stream:
                        nursery.start_soon(self._send, stream)
                        await self._receive(stream)
                except Status as status:
                    is_answered = is_permanent(status) and self._take_refusal(status)
                except (StreamEnded, OSError):
                    pass  # the questions go to the next leader
                nursery.cancel_scope.cancel()
        sent, self._sent = self._sent, {}
        for lease, question in sent.items():
            if lease in self._unsent:
                self._unsent[lease].take_over(question)
            else:
                self._unsent[lease] = question
        return is_answered

    def _take_refusal(self, status: Status) -> bool:
        """Answer the questions that a refusal is about. Return False if there are none."""
        if (status.code, status.text) == errors.PERMISSION_DENIED_ERROR and self._sent:
            # Nodes answer in order, up to the lease that the user may not renew.
            questions = [self._sent.pop(next(iter(self._sent)))]
        else:
            self._refused(status)
            questions = [*self._sent.values(), *self._unsent.values()]
            self._sent, self._unsent = {}, {}
        for question in questions:
            question.settle(status)
        return bool(questions)

    async def _send(self, stream: MessageStream) -> None:
        # If the stream fails here, the task that receives meets the same end.
        with suppress(StreamEnded, Status):
            while True:
                self._work = trio.Event()
                # The answer to a question that is under way may be older than a new one.
                leases = [lease for lease in self._unsent if lease not in self._sent]
                if not leases:
                    await self._work.wait()
                    continue
                requests: list[LeaseKeepAliveRequest] = []
                for lease in leases[: limits.KEEP_ALIVE_BATCH_MAX]:
                    question = self._unsent.pop(lease)
                    if question.waiting > 0:  # else all have given up
                        self._sent[lease] = question
                        requests.append(LeaseKeepAliveRequest(ID=lease))
                if requests:
                    await stream.send_all(requests)

    async def _receive(self, stream: MessageStream) -> None:
        while True:
            replies: list[LeaseKeepAliveResponse] = await stream.receive_all()
            for reply in replies:
                question = self._sent.pop(reply.ID, None)
                if question is not None:
                    question.settle(reply)
            self._work.set()
