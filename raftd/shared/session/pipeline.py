"""Sends pending operations on a session stream, and resends unanswered ones on the next stream.

Three Trio tasks serve all operations: one receives, one waits for the nearest deadline, and one sends
whatever could not be sent immediately. The caller that fills a message sends it directly. This is the one
place where writes are batched (`CommandBatching`). `raftd.shared.session.driver` opens the streams.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

from raftd.shared import errors
from raftd.shared.errors import Status, never_sent
from raftd.shared.limits import POLL_S
from raftd.shared.pb.session_pb2 import NotLeader, Reply, Request
from raftd.shared.session.batching import CommandBatching
from raftd.shared.session.codec import encode_reply, results_of
from raftd.shared.session.commands import Finish, PendingCommand
from raftd.shared.session.deadlines import due_at
from raftd.shared.session.draining import Drain
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, READ_BATCH_MIN, PipelineLimits
from raftd.shared.session.messages import ReadResult, Result
from raftd.shared.session.pending import PendingOperations
from raftd.shared.session.queues import CommandQueue, CommandQueues
from raftd.shared.session.reads import FinishReads, WaitingRead
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.future import result_of
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.stream import MessageStream, StreamEnded


@dataclass(frozen=True, slots=True)
class DriveResult:
    """Why `Pipeline.drive` returned. If no field is set, the stream ended cleanly, which says nothing about
    the outcome of its operations.

    `unavailable`: the server responded UNAVAILABLE (only with `leave_when_unavailable`). `served`: the server
    had served at least one operation before.
    """

    not_leader: NotLeader | None = None
    error: Status | None = None
    unavailable: bool = False
    served: bool = False


class ReplyGate:
    """Holds back a pipeline's replies until their results may be passed on. This base class admits all
    replies."""

    def admits(self, reply: Reply) -> bool:
        return True

    async def wait(self, reply: Reply) -> None:
        """Wait until `admits` returns True."""


class Pipeline:
    """A queue of pending operations, bounded in count and bytes, and the stream that currently carries them.

    `run` must be running: it enforces deadlines, with or without a stream. `drive` serves one stream at a
    time. Unanswered operations are resent on the next stream, commands under their original sequence numbers.
    A read that gets UNAVAILABLE is retried with `keep_reads`, and fails otherwise.

    Deadlines are on Trio's clock. An expired operation fails as not done if no attempt can have taken effect,
    and otherwise as unknown.

    Results are passed to callbacks in batches, from a pipeline task. Callbacks must not block, but may add
    operations. Before adding operations, callers check `has_capacity`, and reject requests larger than
    `limits.request_bytes_max`.

    `network_s` returns the network's share of the time for a write.
    """

    def __init__(
        self,
        limits: PipelineLimits | None = None,
        *,
        keep_reads: bool = True,
        jitter: Callable[[], float] | None = None,
        network_s: Callable[[], float] | None = None,
        gate: ReplyGate | None = None,
    ) -> None:
        self._gate = gate or ReplyGate()
        self.limits = limits or PipelineLimits()
        self._pending = PendingOperations(self.limits, jitter or _jitter, keep_reads=keep_reads)
        self._has_work = trio.Event()
        """Wakes `_send`, or between streams `wait_for_work`."""
        self._awaited_deadline = math.inf
        """The deadline that `run` waits for."""
        self._earlier_deadline = trio.Event()
        """Set when an operation has an earlier deadline than that."""
        self._capacity_waiters = Waiters()
        self._stream: MessageStream | None = None
        """The stream that `drive` serves; None between streams."""
        self._is_in_callbacks = False
        """True while callbacks are running. Any operations that they add are sent afterwards."""
        self.queues = CommandQueues()
        self.batching = CommandBatching(
            self.limits.hold_max_s, self.limits.message_operations_worth, network_s
        )
        self._send_timer = trio.CancelScope()
        self.replies_served = 0
        """How many replies have served an operation."""
        self.has_capacity = self._pending.has_capacity

    def __len__(self) -> int:
        """Return the number of pending operations."""
        return self._pending.totals.operations + self.queues.count

    @property
    def size(self) -> int:
        """The total size of the pending requests."""
        return self._pending.totals.size

    @property
    def is_connected(self) -> bool:
        """True while there is a stream."""
        return self._stream is not None

    @property
    def has_commands_in_flight(self) -> bool:
        return self._pending.commands.sent > 0

    @property
    def is_draining(self) -> bool:
        """True while results are still expected on a stream that the pipeline has left."""
        return bool(self._pending.commands.drains)

    @property
    def received_bytes(self) -> int:
        """The bytes received on the current stream, including incomplete messages; 0 between streams. While
        it grows, the server is alive."""
        return 0 if self._stream is None else self._stream.received_bytes

    def moved_bytes(self) -> int:
        """Return a total that grows between two calls while data move on the stream, in either direction."""
        # A dialled stream may be wrapped, as it is for a user with a password.
        drained_bytes: Callable[[], int] | None = getattr(self._stream, "drained_bytes", None)
        return self.received_bytes + (drained_bytes() if drained_bytes else 0)

    @property
    def unavailable_reason(self) -> str:
        """The text of the current server's latest UNAVAILABLE; empty while it serves."""
        return self._pending.unavailable_reason

    @property
    def refusal(self) -> tuple[int, str] | None:
        """The code and text with which new operations are rejected after `shut`; None until then."""
        return self._pending.refusal

    # Backpressure

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until an operation of `size` bytes fits, or until the pipeline is shut.

        Woken callers run one at a time, and each rechecks the remaining capacity.
        """
        while not self.has_capacity(size) and self.refusal is None:
            await self._capacity_waiters.park()

    async def wait_for_work(self) -> None:
        """Wait until an operation is pending. Called between streams by the task that opens them."""
        while not len(self):
            self._has_work = trio.Event()
            await self._has_work.wait()

    # Commands

    def gather(self, queue: CommandQueue, count: int, size: int, deadline: float) -> None:
        """Record that commands were added to a queue. The pipeline takes them from there when the next
        message is due."""
        if self.batching.is_expecting_callers and not self.queues.gathered:
            self.batching.forget_callers_if_idle(current_time())
        self.queues.on_added(queue, count, size, deadline)
        self._on_added()

    def take(
        self,
        session: int,
        first_outstanding: int,
        commands: Sequence[PendingCommand],
        finish: Finish,
        stream_number: int = 0,
        user: str = "",
    ) -> None:
        """Add commands of one session. See `PendingCommands.take`."""
        self._pending.commands.take(session, first_outstanding, commands, finish, stream_number, user)
        self._on_added()

    def resume(self, session: int, number: int, finish: Finish) -> None:
        """Record that a command, which has not been added yet, may already have been sent."""
        self._pending.commands.resume(session, number, finish)

    def register(self, deadline: float, finish: Callable[[Result], None], user: str = "") -> int:
        """Register a session; the result's body is a `Registered`. Returns a sequence number in session 0,
        for `withdraw`."""
        number = self._pending.commands.register(deadline, finish, user)
        self._on_added()
        return number

    def waiting_for(self, session: int, finish: Finish) -> int:
        """Return the number of pending commands of this session whose results will go to `finish`."""
        return self._pending.commands.waiting_for(session, finish)

    def withdraw(self, session: int, number: int) -> None:
        """Drop a command whose caller has given up. It is not sent or retried."""
        self._pending.commands.withdraw(session, number)
        self._on_capacity_freed()

    def withdraw_all(self, session: int, finish: Finish) -> None:
        """Drop all commands of a session whose results would go to `finish`."""
        self._pending.commands.withdraw_all(session, finish)
        self._on_capacity_freed()

    # Reads

    def take_reads(self, reads: Sequence[WaitingRead], finish: FinishReads) -> int:
        """Add reads; their results carry the ids given here. Returns a number with which the last read can be
        withdrawn."""
        at_once = len(self) == 0 or len(reads) >= READ_BATCH_MIN
        number = self._pending.reads.take(reads, finish)
        self._on_added(at_once=at_once)
        return number

    async def read(
        self, request: bytes, deadline: float, *, txn: bool = False, min_revision: int = 0
    ) -> ReadResult:
        """Execute one read and return its result, first waiting for capacity if the pipeline is full.

        `request` is a serialized RangeRequest or, with `txn`, a read-only TxnRequest. Raises only
        `trio.Cancelled`.
        """
        if len(request) > self.limits.request_bytes_max:
            return ReadResult(0, *errors.REQUEST_TOO_LARGE)
        size = len(request) + COMMAND_BYTES_OVERHEAD
        if not self.has_capacity(size):
            with trio.CancelScope(deadline=deadline):
                await self.wait_for_capacity(size)
        if not self.has_capacity(size):
            return ReadResult(0, *(self.refusal or errors.TIMEOUT))

        def begin(finish: Callable[[ReadResult], None]) -> Callable[[], None]:
            read = WaitingRead(0, request, txn, min_revision, deadline)
            number = self.take_reads([read], lambda results: finish(results[0]))
            return lambda: self._withdraw_read(number)

        return await result_of(begin)

    def oldest_read(self) -> tuple[int, WaitingRead] | None:
        """See `PendingReads.oldest`."""
        return self._pending.reads.oldest()

    def settle_read(self, number: int, body: bytes) -> bool:
        """See `PendingReads.settle`."""
        is_settled = self._pending.reads.settle(number, body)
        self._on_capacity_freed()
        return is_settled

    def _withdraw_read(self, number: int) -> None:
        self._pending.reads.withdraw(number)
        self._on_capacity_freed()

    # All operations

    def end_all(self, code: int, text: str, body: bytes = b"") -> None:
        """Fail all operations with these `failure_fields`, as not done or unknown."""
        self.queues.end_all(code, text, body)
        self._pending.end_all(code, text, body)
        self._on_capacity_freed()

    def expire_sessions(self, code: int, text: str) -> None:
        """Fail the commands of all sessions: as unknown if they may have run, else as SESSION_EXPIRED."""
        self._pending.expire_sessions(code, text)
        self._on_capacity_freed()

    def drop_min_revisions(self) -> None:
        """Between streams: let the pending reads be served at any revision."""
        self._pending.reads.drop_min_revisions()

    def shut(self, code: int, text: str) -> None:
        """Fail all pending and future operations with `code` and `text`."""
        self._pending.refusal = (code, text)
        self.end_all(code, text)
        self._capacity_waiters.unpark_all()

    # Tasks

    async def run(self) -> None:
        """Fail operations at their deadlines, until cancelled."""
        while True:
            self._earlier_deadline = trio.Event()
            self._awaited_deadline = min(self._pending.totals.nearest, self.queues.deadline)
            with trio.CancelScope(deadline=due_at(self._awaited_deadline)):
                await self._earlier_deadline.wait()
            now = current_time()
            self._pending.expire(now)
            self.queues.expire(now)
            self._on_capacity_freed()

    async def drive(
        self, stream: MessageStream, *, leave_when_unavailable: bool = False, drain: Drain | None = None
    ) -> DriveResult:
        """Send and receive on `stream` until it ends or fails, or its server reports that it is not the
        leader.

        With `leave_when_unavailable`, also return when the server responds UNAVAILABLE. Only one stream is
        driven at a time; cancel this call to switch streams. The caller closes the stream. If the caller
        passes a `drain`, the results that are still expected on the stream are recorded there, until
        `end_drain`.
        """
        assert self._stream is None, "a pipeline drives one stream at a time"
        self._stream = stream
        result = DriveResult()
        may_still_answer = True
        unread: deque[Reply] = deque() if drain is None else drain.unread
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send, stream)
                result = await self._receive(stream, leave_when_unavailable, unread)
                may_still_answer = result.unavailable or (
                    result.not_leader is not None and result.not_leader.has_pending
                )
                nursery.cancel_scope.cancel()
        finally:
            self._stream = None
            self.batching.on_stream_ended()
            if drain is not None and may_still_answer:
                self._pending.commands.begin_drain(drain)
            self._pending.on_stream_ended(unprocessed=_was_never_read(result))
            self._on_capacity_freed()
        return result

    async def drain(self, stream: MessageStream, drain: Drain) -> None:
        """Receive the results that are still expected on a stream after `drive`, while the next stream is
        driven."""
        with suppress(StreamEnded, Status):
            while drain.owed:
                if not drain.unread:
                    drain.unread.extend(await stream.receive_all())
                reply = drain.unread.popleft()
                await self._gate.wait(reply)
                self._pending.receive_drained(drain, reply, current_time())
                self._on_capacity_freed()
                if reply.HasField("not_leader") and not reply.not_leader.has_pending:
                    break

    def end_drain(self, drain: Drain) -> None:
        """Expect nothing more from a stream, because it is being closed."""
        self._pending.end_drain(drain, current_time())
        self._on_capacity_freed()

    async def _send(self, stream: MessageStream) -> None:
        # If sending fails, `_receive` gets the same error after it has processed all earlier replies.
        with suppress(StreamEnded, Status):
            while True:
                self._has_work = trio.Event()
                now = current_time()
                is_due = self._is_due() or self.batching.delay.is_over(now, self._count_unsent())
                if is_due and (request := self._next_request(now)) is not None:
                    await stream.send(request)
                    await trio.lowlevel.checkpoint()
                    await stream.idle()
                    continue
                self._start_batch_timer()
                paused_until = self._pending.paused_until
                with trio.CancelScope(
                    deadline=paused_until if paused_until > now else self.batching.delay.due_at
                ) as self._send_timer:
                    await self._has_work.wait()
                if self._send_timer.cancelled_caught:
                    # This process may have been descheduled: first read what has arrived meanwhile.
                    await trio.lowlevel.checkpoint()

    def _count_unsent(self) -> int:
        return self._pending.commands.unsent + self.queues.gathered

    def _is_due(self) -> bool:
        """True if a message should be sent now, or as soon as the current backoff ends. Reads never wait."""
        pending = self._pending
        return bool(pending.reads.unsent) or self.batching.is_due(self._count_unsent(), pending.commands.sent)

    def _start_batch_timer(self) -> None:
        """Start the timer for unsent commands, if there are any and it is not running."""
        if self.batching.delay.due_at == math.inf and (unsent := self._count_unsent()):
            self.batching.delay.start(current_time(), unsent)
            self._send_timer.deadline = min(self._send_timer.deadline, self.batching.delay.due_at)

    def _next_request(self, now: float) -> Request | None:
        """Stop the batching timer, number the gathered commands, and return the next message, if there is
        one."""
        if self.batching.delay.due_at != math.inf:
            self.batching.delay.stop()
            if now >= self._pending.paused_until:
                self._send_timer.deadline = math.inf
        self._fill_gathered(now)
        commands = self._pending.commands
        in_flight_before = commands.sent
        request = self._pending.next_request(now)
        if commands.sent > in_flight_before:
            self.batching.on_sent(now, in_flight_before)
        return request

    def _fill_gathered(self, now: float) -> None:
        if self.queues.gathering:
            self._fill(self.queues.take_gathering(), now)

    def _fill(self, queues: dict[CommandQueue, None], now: float) -> None:
        was_in_callbacks, self._is_in_callbacks = self._is_in_callbacks, True
        try:
            for queue in queues:
                if queue.fill(now):
                    self.queues.blocked[queue] = None
        finally:
            self._is_in_callbacks = was_in_callbacks

    async def _receive(
        self, stream: MessageStream, leave_when_unavailable: bool, unread: deque[Reply]
    ) -> DriveResult:
        """Process replies until the stream ends, or a reply says that it should be left.

        A reply that arrives alone is processed by the connection's callback, without waking this task.
        The task gets replies that arrive together, and yields between them; it also gets a reply that the
        gate holds back. `process` cannot return from this function, so it leaves the reason to stop in
        `reasons_to_stop`. Replies wait for the task in `unread`, which outlasts a cancellation.
        """
        has_served = False
        reasons_to_stop: list[DriveResult] = []

        def process(reply: Reply) -> None:
            nonlocal has_served
            now = current_time()
            in_flight_before = self._pending.commands.sent
            self._is_in_callbacks = True
            try:
                summary = self._pending.receive(reply, now)
            finally:
                self._is_in_callbacks = False
            self.batching.on_answered(now, in_flight_before - self._pending.commands.sent)
            has_served = has_served or summary.served
            self.replies_served += summary.served
            self._on_capacity_freed()
            if summary.not_leader is not None:
                reasons_to_stop.append(DriveResult(not_leader=summary.not_leader, served=has_served))
            elif summary.unavailable and leave_when_unavailable:
                reasons_to_stop.append(DriveResult(unavailable=True, served=has_served))
            elif summary.unavailable or summary.again:
                self._has_work.set()

        def handle_single(replies: Sequence[Reply]) -> Sequence[Reply] | None:
            if len(replies) > 1 or not self._gate.admits(replies[0]):
                unread.extend(replies)
                return ()
            process(replies[0])
            return () if reasons_to_stop else None

        try:
            while not reasons_to_stop:
                await stream.pass_all(handle_single)
                while unread:
                    await self._wait_at_gate(stream, unread, process)
                    process(unread.popleft())
                    if reasons_to_stop:
                        break
                    # Let the callers send their next operations before the next reply is processed.
                    await trio.lowlevel.checkpoint()
        except StreamEnded:
            return DriveResult(served=has_served)
        except Status as error:
            return DriveResult(error=error, served=has_served)
        return reasons_to_stop[0]

    async def _wait_at_gate(
        self, stream: MessageStream, unread: deque[Reply], process: Callable[[Reply], None]
    ) -> None:
        """Wait until the gate admits the first unread reply. Successful registrations pass meanwhile, even
        from later replies: they show no state, and a session's first write would otherwise wait twice."""
        commands = self._pending.commands
        replies_searched = 0
        while not self._gate.admits(unread[0]):
            while commands.is_registering and replies_searched < len(unread):
                results = results_of(unread[replies_searched])
                if registrations := [
                    result for result in results if not result.session and result.code == errors.OK
                ]:
                    process(encode_reply(registrations))
                replies_searched += 1
            with trio.move_on_after(POLL_S):  # a registration may begin at any time
                has_received = False
                if commands.is_registering:
                    with suppress(StreamEnded, Status):  # the caller gets this error after the unread replies
                        unread.extend(await stream.receive_all())
                        has_received = True
                if not has_received:
                    await self._gate.wait(unread[0])

    # Waking

    def _on_added(self, *, at_once: bool = True) -> None:
        """Send new operations `at_once`, or batched with the others from this turn of the event loop."""
        if at_once:
            self._send_now()
        else:
            self._has_work.set()
        if min(self._pending.totals.nearest, self.queues.deadline) < self._awaited_deadline:
            self._earlier_deadline.set()

    def _send_now(self) -> None:
        """Send the messages that are due, on the caller's task.

        This spares a lone write a switch to the sending task. The sending task handles only the messages that
        have to wait: for a stream that is not writable, for a backoff, or for the batching timer, which the
        last line starts.

        Nothing is sent while `_is_in_callbacks`, because the caller is then one of several callbacks that run
        in a row, and the operations that they add should share one message.

        Between streams, the commands still move from their sessions' queues into the pipeline. A queue fails
        a late command as not done, and only the pipeline knows that a resumed command may have run already.
        """
        if self._is_in_callbacks:
            return
        if self._stream is None:
            while self.queues.gathering:
                self._fill_gathered(current_time())
            if len(self):
                self._has_work.set()
            return
        while self._is_due():
            request = self._next_request(current_time()) if self._stream.is_writable() else None
            if request is None:
                self._has_work.set()  # `_send` waits for the stream, or for the backoff to end
                return
            try:
                self._stream.offer(request)
            except StreamEnded, Status:
                return  # `_receive` gets the same error after the earlier replies
        self._start_batch_timer()

    def _on_capacity_freed(self) -> None:
        if self.queues.blocked and not self._is_in_callbacks:
            self._fill(self.queues.take_blocked(), current_time())
        self._send_now()
        free_slots = self.limits.operations_max - self._pending.totals.operations
        if free_slots > 0:
            self._capacity_waiters.unpark(count=free_slots)


def _was_never_read(result: DriveResult) -> bool:
    """True if no server read anything from the stream: there was no connection, no such service, or the
    credentials were rejected."""
    if result.served or result.error is None:
        return False
    is_refused = errors.needs_login(result.error)
    return is_refused or never_sent(result.error) or result.error.code == errors.UNIMPLEMENTED


def _jitter() -> float:
    return random.uniform(0.5, 1.0)
