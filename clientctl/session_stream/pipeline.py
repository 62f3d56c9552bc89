"""Sends pending operations on a session stream, and the unanswered ones again on the next stream.

Three Trio tasks serve all operations together: one receives, one waits for the nearest deadline, and one
sends what could not be sent at once. A full message is sent directly by the caller who fills it. The streams
come from outside: `clientctl.connection.pipeline_driver` opens them to an endpoint, proxyd to the leader.
"""

import math
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar, cast

import outcome
import trio

from clientctl.config import COMMAND_BYTES_OVERHEAD, READS_WORTH_A_MESSAGE, PipelineLimits
from clientctl.errors import never_sent
from clientctl.session_stream.commands import Finish, Waiting
from clientctl.session_stream.pending import PendingOperations
from clientctl.session_stream.reads import FinishReads, WaitingRead
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import NotLeader, Reply
from raftd.shared.session_stream.messages import ReadResult, Result
from raftd.shared.transport.stream import MessageStream, StreamEnded

_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class DriveResult:
    """Why `Pipeline.drive` returned. With nothing set the stream ended cleanly, which says nothing about the
    operations on it.

    `unavailable`: the server answered UNAVAILABLE (only with `leave_when_unavailable`). `served`: the server
    had given another answer before.
    """

    not_leader: NotLeader | None = None
    error: Status | None = None
    unavailable: bool = False
    served: bool = False


class Pipeline:
    """Pending operations, bounded in number and bytes, and the stream that carries them at the moment.

    `run` must be running: it ends operations at their deadlines, with or without a stream. `drive` serves one
    stream at a time. Unanswered operations are sent again on the next stream, commands under their old
    numbers. Without `keep_reads`, a server's UNAVAILABLE ends a read, which is otherwise retried.

    Deadlines are times of the Trio clock. At its deadline an operation ends as not done if no sending of it
    can have had an effect, else as unknown.

    A task of the pipeline passes results to callbacks, in lists. A callback must not wait, and may add
    operations at once. Before adding operations, callers ask `has_room`, and refuse requests larger than
    REQUEST_BYTES_MAX.
    """

    def __init__(
        self,
        limits: PipelineLimits | None = None,
        *,
        keep_reads: bool = True,
        jitter: Callable[[], float] | None = None,
    ) -> None:
        self._pending = PendingOperations(
            limits or PipelineLimits(), jitter or _jitter, keep_reads=keep_reads
        )
        self._work = trio.Event()
        # Set when an operation has an earlier deadline than the one that `run` waits for, `_nearest`.
        self._earlier_deadline = trio.Event()
        self._nearest = math.inf
        self._room = trio.lowlevel.ParkingLot()
        self._stream: MessageStream | None = None
        """The stream that `drive` serves; None between streams."""
        # True while callbacks take the results of a reply.
        self._is_receiving = False
        self.has_room = self._pending.has_room

    def __len__(self) -> int:
        """Return the count of pending operations."""
        return self._pending.totals.operations

    @property
    def size(self) -> int:
        """The bytes of the pending requests."""
        return self._pending.totals.size

    @property
    def connected(self) -> bool:
        """True while there is a stream."""
        return self._stream is not None

    @property
    def unavailable_reason(self) -> str:
        """The text of the present server's latest UNAVAILABLE; empty when it serves."""
        return self._pending.unavailable_reason

    @property
    def refusal(self) -> tuple[int, str] | None:
        """The code and text for every new operation after `shut`; None before."""
        return self._pending.refusal

    # Room

    async def wait_for_room(self, size: int) -> None:
        """Wait until an operation of `size` bytes fits, or until the pipeline is shut.

        One caller wakes after the other, so that each sees the room that the last one left.
        """
        while not self.has_room(size) and self.refusal is None:
            await self._room.park()

    async def wait_for_work(self) -> None:
        """Wait until an operation is pending. For the task that opens streams, while it drives none."""
        while not len(self):
            self._work = trio.Event()
            await self._work.wait()

    # Commands

    def take(
        self,
        session: int,
        first_outstanding: int,
        commands: Sequence[Waiting],
        finish: Finish,
        stream_number: int = 0,
    ) -> None:
        """Add commands of one session. `PendingCommands.take` describes the parameters."""
        self._pending.commands.take(session, first_outstanding, commands, finish, stream_number)
        self._added()

    def resume(self, session: int, number: int, finish: Finish) -> None:
        """Note that a command may have been sent before it is added here for the first time."""
        self._pending.commands.resume(session, number, finish)

    def register(self, deadline: float, finish: Callable[[Result], None]) -> int:
        """Register a session; the result's body is a `Registered`. Returns a number for `withdraw`, in
        session 0."""
        number = self._pending.commands.register(deadline, finish)
        self._added()
        return number

    def waiting_for(self, session: int, finish: Finish) -> int:
        """Return the number of pending commands of this session whose results will go to `finish`."""
        return self._pending.commands.waiting_for(session, finish)

    def withdraw(self, session: int, number: int) -> None:
        """Forget a command whose caller has left. It is not sent, or not sent again."""
        self._pending.commands.withdraw(session, number)
        self._make_room()

    def withdraw_all(self, session: int, finish: Finish) -> None:
        """Forget all commands of a session whose results would go to `finish`."""
        self._pending.commands.withdraw_all(session, finish)
        self._make_room()

    # Reads

    def take_reads(self, reads: Sequence[WaitingRead], finish: FinishReads) -> int:
        """Add reads, whose results will carry the ids given here. Returns a number by which the last one can
        be withdrawn."""
        at_once = len(self) == 0 or len(reads) >= READS_WORTH_A_MESSAGE
        number = self._pending.reads.take(reads, finish)
        self._added(at_once=at_once)
        return number

    async def read(
        self, request: bytes, deadline: float, *, txn: bool = False, min_revision: int = 0
    ) -> ReadResult:
        """Do one read, and return its result. When the pipeline is full, wait for room first.

        `request`: a serialized RangeRequest, or with `txn` a read-only TxnRequest. Raises only
        `trio.Cancelled`.
        """
        if len(request) > REQUEST_BYTES_MAX:
            return ReadResult(0, *errors.REQUEST_TOO_LARGE)
        size = len(request) + COMMAND_BYTES_OVERHEAD
        if not self.has_room(size):
            with trio.CancelScope(deadline=deadline):
                await self.wait_for_room(size)
        if not self.has_room(size):
            return ReadResult(0, *(self.refusal or errors.TIMEOUT))

        def begin(finish: Callable[[ReadResult], None]) -> Callable[[], None]:
            read = WaitingRead(0, request, txn, min_revision, deadline)
            number = self.take_reads([read], lambda results: finish(results[0]))
            return lambda: self._withdraw_read(number)

        return await result_of(begin)

    def _withdraw_read(self, number: int) -> None:
        self._pending.reads.withdraw(number)
        self._make_room()

    # All operations

    def end_all(self, code: int, text: str) -> None:
        """End all operations with `code` and `text`, as not done or unknown."""
        self._pending.end_all(code, text)
        self._make_room()

    def shut(self, code: int, text: str) -> None:
        """End all operations with `code` and `text`, and refuse new ones with them from now on."""
        self._pending.refusal = (code, text)
        self._pending.end_all(code, text)
        self._room.unpark_all()

    # Tasks

    async def run(self) -> None:
        """End operations at their deadlines, until cancelled."""
        while True:
            self._earlier_deadline = trio.Event()
            self._nearest = self._pending.totals.nearest
            with trio.CancelScope(deadline=self._pending.nearest_deadline()):
                await self._earlier_deadline.wait()
            self._pending.expire(trio.current_time())
            self._make_room()

    async def drive(self, stream: MessageStream, *, leave_when_unavailable: bool = False) -> DriveResult:
        """Send and receive on `stream` until it ends or fails, or its server says that it does not lead.

        With `leave_when_unavailable` also until the server answers UNAVAILABLE. One stream is driven at a
        time; cancel this call to change to another one. The caller closes the stream.
        """
        assert self._stream is None, "a pipeline drives one stream at a time"
        self._stream = stream
        end = DriveResult()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send, stream)
                end = await self._receive(stream, leave_when_unavailable)
                nursery.cancel_scope.cancel()
        finally:
            self._stream = None
            self._pending.stream_ended(unprocessed=_was_never_read(end))
            self._make_room()
        return end

    async def _send(self, stream: MessageStream) -> None:
        # When sending fails, `_receive` ends for the same reason, once it has taken all earlier replies.
        with suppress(StreamEnded, Status):
            while True:
                self._work = trio.Event()
                now = trio.current_time()
                request = self._pending.next_request(now) if self._pending.fills_a_message() else None
                if request is not None:
                    await stream.send(request)
                    await trio.lowlevel.checkpoint()
                    await stream.idle()
                    continue
                paused_until = self._pending.paused_until
                with trio.CancelScope(deadline=paused_until if paused_until > now else math.inf):
                    await self._work.wait()

    async def _receive(self, stream: MessageStream, leave_when_unavailable: bool) -> DriveResult:
        served = False
        ends: list[DriveResult] = []

        def take(reply: Reply) -> None:
            nonlocal served
            self._is_receiving = True
            try:
                summary = self._pending.receive(reply, trio.current_time())
            finally:
                self._is_receiving = False
            served = served or summary.served
            self._make_room()
            if summary.not_leader is not None:
                ends.append(DriveResult(not_leader=summary.not_leader, served=served))
            elif summary.unavailable and leave_when_unavailable:
                ends.append(DriveResult(unavailable=True, served=served))
            elif summary.unavailable or summary.again:
                self._work.set()

        def take_single(replies: Sequence[Reply]) -> Sequence[Reply] | None:
            if len(replies) > 1:
                return replies
            take(replies[0])
            return () if ends else None

        try:
            while not ends:
                for reply in await stream.pass_all(take_single):
                    take(reply)
                    if ends:
                        break
                    # The callers' next operations are sent before the next reply is taken.
                    await trio.lowlevel.checkpoint()
        except StreamEnded:
            return DriveResult(served=served)
        except Status as error:
            return DriveResult(error=error, served=served)
        return ends[0]

    # Waking

    def _added(self, *, at_once: bool = True) -> None:
        """Have new operations sent: `at_once`, or with all others of this turn of Trio's tasks."""
        if not at_once:
            self._work.set()
        # Operations that callbacks add while a reply is taken are sent together after the last callback.
        elif not self._is_receiving:
            self._send_now()
        if self._pending.totals.nearest < self._nearest:
            self._earlier_deadline.set()

    def _send_now(self) -> None:
        while self._pending.fills_a_message():
            if self._stream is None or not self._stream.takes_now():
                self._work.set()
                return
            request = self._pending.next_request(trio.current_time())
            if request is None:
                self._work.set()  # `_send` waits for the end of the pause
                return
            try:
                self._stream.offer(request)
            except (StreamEnded, Status):
                return  # `_receive` ends for the same reason, once it has taken all earlier replies.

    def _make_room(self) -> None:
        self._send_now()
        if self._room and (free := self._pending.limits.operations_max - len(self)) > 0:
            self._room.unpark(count=free)


async def result_of(begin: Callable[[Callable[[_Result], None]], Callable[[], None]]) -> _Result:
    """Begin an operation that ends by a callback, and wait for its result.

    `begin` gets the callback, and returns a function that withdraws the operation. That function is called
    when the waiting task is cancelled.
    """
    task = trio.lowlevel.current_task()
    is_waiting = False
    results: list[_Result] = []

    def finish(result: _Result) -> None:
        if is_waiting:
            trio.lowlevel.reschedule(task, outcome.Value(result))
        else:
            results.append(result)

    withdraw = begin(finish)
    if results:  # the operation ended within `begin`, because its deadline had passed
        await trio.lowlevel.cancel_shielded_checkpoint()
        return results[0]
    is_waiting = True

    def abort(_: object) -> trio.lowlevel.Abort:
        withdraw()
        return trio.lowlevel.Abort.SUCCEEDED

    return cast(_Result, await trio.lowlevel.wait_task_rescheduled(abort))


def _was_never_read(end: DriveResult) -> bool:
    """True if no server has read what was sent on the stream: there was no connection or no such service, or
    the caller's credentials were refused."""
    if end.served or end.error is None:
        return False
    is_refused = (end.error.code, end.error.text) in errors.SIGN_IN_NEEDED
    return is_refused or never_sent(end.error) or end.error.code == errors.UNIMPLEMENTED


def _jitter() -> float:
    return random.uniform(0.5, 1.0)
