"""A replicated session: it numbers commands, so that each runs exactly once (thesis §6.3).

`clientctl.client` has one for its writes. proxyd has several for clients without sessions, such as etcd's.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Final, Generic, TypeVar

import trio

from clientctl.config import COMMAND_BYTES_OVERHEAD, SessionLimits
from clientctl.session_stream.commands import Results, each_of
from clientctl.session_stream.pipeline import Pipeline, result_of
from raftd.shared import errors
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import Registered
from raftd.shared.session_stream.messages import Kind, Outcome, Result

_Waiter = TypeVar("_Waiter")

Wanted = tuple[Kind, bytes, float, Callable[[Result], None]]
"""A command for `Session.begin_all`: kind, serialized request, deadline, and the callback for the result."""

_EXPIRED: Final = int(Outcome.SESSION_EXPIRED)


class Numbering(Generic[_Waiter]):
    """Assigns a session's sequence numbers 1, 2, 3…, and keeps a waiter for the result of each.

    A number whose caller gave up counts as settled, although its command may still be under way. That is
    safe: the replicated session never executes a number below a `first_outstanding` that it has seen. So once
    a command with a higher one has run, the abandoned command either took effect before it or never will.
    """

    def __init__(self) -> None:
        self.first_outstanding = 1
        """The lowest outstanding number, or the next one to be assigned when none is outstanding; LogCabin's
        `first_outstanding_rpc`."""
        self._next = 1
        # In the order of the numbers.
        self._out: dict[int, _Waiter] = {}

    def __len__(self) -> int:
        """Return the count of numbers from the lowest outstanding one to the last one assigned."""
        return self._next - self.first_outstanding

    def take(self, waiters: Sequence[_Waiter]) -> range:
        """Assign a new number to each waiter. The numbers are outstanding until they are settled."""
        numbers = range(self._next, self._next + len(waiters))
        self._out.update(zip(numbers, waiters, strict=True))
        self._next = numbers.stop
        return numbers

    def settle(self, numbers: Iterable[int]) -> list[_Waiter]:
        """Remove numbers whose results have come or whose callers have left. Returns their waiters.

        A number is settled once.
        """
        waiters = [self._out.pop(number) for number in numbers]
        self.first_outstanding = next(iter(self._out), self._next)
        return waiters


class _Registration:
    """A session that the server has registered, and the callers that wait for its results.

    For each command, `numbering` has the caller's callback and the bytes that the request takes in the
    window.
    """

    def __init__(self, session: int, finish: Callable[["_Registration", Results], None]) -> None:
        self.id = session
        self.numbering = Numbering[tuple[Callable[[Result], None], int]]()
        self.finish = partial(finish, self)


@dataclass(slots=True, eq=False)
class _Attempt:
    """An attempt to register the session, shared by all callers that need it."""

    done: trio.Event = field(default_factory=trio.Event)
    # Why it failed; None if it succeeded.
    failure: Result | None = None


class Session:
    """Runs commands exactly once, however often they have to be sent.

    The session is registered when the first command needs it. `limits` bound the window, the commands without
    a known result; callers wait while it is full.

    The server forgets a session that was idle for too long, or when there are too many. Commands that surely
    did not run are then sent in a new session. The others end as unknown: a command that may have run is
    never sent under a second number (hazard 87).
    """

    def __init__(self, pipeline: Pipeline, limits: SessionLimits | None = None) -> None:
        self._pipeline = pipeline
        self._limits = limits or SessionLimits()
        self._registration: _Registration | None = None
        self._attempt: _Attempt | None = None
        self._window_bytes = 0
        self._entrance = trio.StrictFIFOLock()
        """Held by the caller that waits for room. Later callers wait for it, however little room they
        need."""
        self._room = trio.lowlevel.ParkingLot()

    @property
    def id(self) -> int:
        """The session's number, or 0 before it is registered."""
        return self._registration.id if self._registration else 0

    def resume(self, session: int) -> None:
        """Use a registered session whose first command may have been sent, and has no result.

        The next command has to be the same one. It gets the same number, and so is not executed twice.
        """
        self._registration = registration = _Registration(session, self._finish)
        self._pipeline.resume(session, registration.numbering.first_outstanding, registration.finish)

    def has_room(self, size: int) -> bool:
        """True if a request of `size` bytes need not wait for the results of others."""
        return self._registration is None or self._has_room(self._registration, size + COMMAND_BYTES_OVERHEAD)

    async def execute(self, kind: Kind, request: bytes, deadline: float) -> Result:
        """Run one command until `deadline` (Trio clock). `request` is the serialized etcd request.

        The result's outcome is DECIDED (its code is the server's answer), NOT_DONE (surely nothing happened)
        or UNKNOWN. Ignore its session and sequence. Raises only `trio.Cancelled`: an unsent command is then
        never sent, and the outcome of a sent one is unknown (hazard 82).
        """
        if len(request) > REQUEST_BYTES_MAX:
            return _not_done(*errors.REQUEST_TOO_LARGE)
        size = len(request) + COMMAND_BYTES_OVERHEAD
        for _ in range(self._limits.registrations_max):
            registration = self._registration or await self._registered(deadline)
            if isinstance(registration, Result):
                return registration
            if deadline <= trio.current_time():
                return _not_done(*errors.TIMEOUT)
            if not self._has_room(registration, size) and (
                refusal := await self._enter_window(registration, size, deadline)
            ):
                return refusal
            result: Result = await result_of(partial(self._begin, registration, kind, request, deadline))
            if result.outcome != Outcome.SESSION_EXPIRED:
                return result
        return _not_done(errors.UNAVAILABLE, "clientctl: the session expired again and again")

    def begin_all(self, commands: Sequence[Wanted]) -> list[Callable[[], None]]:
        """Begin as many commands as there is room for, from the first on, and send them together.

        For each of them, a task of the pipeline calls `finish` once, with the result.
        If its outcome is SESSION_EXPIRED, the caller passes the command to `execute`. Returns a
        function for each command that withdraws it: its `finish` is then not called any more.
        """
        registration = self._registration
        if registration is None:
            return []
        sizes = list(takewhile(REQUEST_BYTES_MAX.__ge__, [len(request) for _, request, _, _ in commands]))
        count = how_many_fit(sizes, partial(self._has_room, registration))
        numbers = self._take(registration, commands[:count]) if count else ()
        return [partial(self._withdraw, registration, number) for number in numbers]

    async def close(self, deadline: float) -> None:
        """Tell the server that the session is over, so that it can forget it at once.

        When the server does not answer by `deadline`, the session expires by itself.
        """
        with trio.CancelScope(deadline=deadline):
            if self._attempt is not None:
                await self._attempt.done.wait()
        registration, self._registration = self._registration, None
        if registration is not None and self._pipeline.refusal is None:
            await result_of(partial(self._begin, registration, Kind.CLOSE, b"", deadline))

    def _begin(
        self,
        registration: _Registration,
        kind: Kind,
        request: bytes,
        deadline: float,
        finish: Callable[[Result], None],
    ) -> Callable[[], None]:
        (number,) = self._take(registration, [(kind, request, deadline, finish)])
        return partial(self._withdraw, registration, number)

    def _take(self, registration: _Registration, commands: Sequence[Wanted]) -> range:
        """Give commands to the pipeline, and return their numbers."""
        kinds, requests, deadlines, callbacks = zip(*commands, strict=True)
        sizes = [len(request) + COMMAND_BYTES_OVERHEAD for request in requests]
        self._window_bytes += sum(sizes)
        numbers = registration.numbering.take(list(zip(callbacks, sizes, strict=True)))
        first_outstanding = registration.numbering.first_outstanding
        waiting = list(zip(numbers, kinds, requests, deadlines, strict=True))
        self._pipeline.take(registration.id, first_outstanding, waiting, registration.finish)
        return numbers

    def _withdraw(self, registration: _Registration, number: int) -> None:
        self._pipeline.withdraw(registration.id, number)
        ((_, size),) = registration.numbering.settle([number])
        self._window_bytes -= size
        self._room.unpark()

    def _finish(self, registration: _Registration, ended: Results) -> None:
        results = each_of(ended)
        waiters = registration.numbering.settle([result.sequence for result in results])
        self._window_bytes -= sum([size for _, size in waiters])
        if self._registration is registration and _EXPIRED in [result.outcome for result in results]:
            self._registration = None
        for (finish, _), result in zip(waiters, results, strict=True):
            finish(result)
        self._room.unpark()

    # The window

    async def _enter_window(self, registration: _Registration, size: int, deadline: float) -> Result | None:
        """Wait until there is room for `size` bytes, in the window and in the pipeline.

        Callers enter in the order of arrival, or many small requests would keep out a large one for ever.
        Returns None, or the result of a command for which there was no room in time.
        """
        with trio.CancelScope(deadline=deadline) as timeout:
            async with self._entrance:
                while self._pipeline.refusal is None and not self._fits(registration, size):
                    if self._pipeline.has_room(size):
                        await self._room.park()
                    else:
                        await self._pipeline.wait_for_room(size)
        if self._pipeline.refusal is not None:
            return _not_done(*self._pipeline.refusal)
        return _not_done(*errors.TIMEOUT) if timeout.cancelled_caught else None

    def _has_room(self, registration: _Registration, size: int, count: int = 1) -> bool:
        return not self._entrance.locked() and self._fits(registration, size, count)

    def _fits(self, registration: _Registration, size: int, count: int = 1) -> bool:
        limits = self._limits
        return (
            len(registration.numbering) + count <= limits.window_operations_max
            and (
                (count == 1 and self._window_bytes == 0)
                or self._window_bytes + size <= limits.window_bytes_max
            )
            and self._pipeline.has_room(size, count)
        )

    # Registering

    async def _registered(self, deadline: float) -> _Registration | Result:
        """Return the present registration, or make one. Returns a command's result if that fails."""
        with trio.CancelScope(deadline=deadline):
            while (present := self._registration) is None:
                attempt = await self._attempted(deadline)
                await attempt.done.wait()
                if attempt.failure is not None and not _ran_out_of_time(attempt.failure):
                    return attempt.failure
            return present
        return _not_done(*errors.TIMEOUT)

    async def _attempted(self, deadline: float) -> _Attempt:
        """Return the attempt under way, or begin one once the pipeline has room for it.

        An attempt goes on when the caller that began it leaves, because others may wait for it. Only its
        time limit comes from that caller's `deadline`.
        """
        await self._pipeline.wait_for_room(COMMAND_BYTES_OVERHEAD)
        if self._attempt is None:
            self._attempt = attempt = _Attempt()
            left_s = max(deadline - trio.current_time(), self._limits.registration_timeout_min_s)
            ends_at = trio.current_time() + min(left_s, self._limits.registration_timeout_max_s)
            if self._pipeline.refusal is None:
                self._pipeline.register(ends_at, self._finish_registration)
            else:
                self._attempt = None
                attempt.failure = _not_done(*self._pipeline.refusal)
                attempt.done.set()
            return attempt
        return self._attempt

    def _finish_registration(self, result: Result) -> None:
        attempt, self._attempt = self._attempt, None
        assert attempt is not None, "no registration is under way"
        if result.outcome == Outcome.DECIDED and result.code == errors.OK:
            self._registration = _Registration(Registered.FromString(result.body).session, self._finish)
        else:
            # Even if the registration's own outcome is unknown, the commands that need it were never sent.
            attempt.failure = _not_done(result.code or errors.UNAVAILABLE, result.text)
        attempt.done.set()


def how_many_fit(sizes: Sequence[int], has_room: Callable[[int, int], bool]) -> int:
    """Return how many operations fit, from the first on. `sizes` are those of their requests.

    `has_room(size, count)` is true if `count` operations of `size` bytes together fit.
    """
    count, size = len(sizes), sum(sizes) + COMMAND_BYTES_OVERHEAD * len(sizes)
    while count and not has_room(size, count):
        count -= 1
        size -= sizes[count] + COMMAND_BYTES_OVERHEAD
    return count


def _ran_out_of_time(result: Result) -> bool:
    """True if an attempt to register timed out. Callers with later deadlines try again."""
    return (result.code, result.text) == errors.TIMEOUT


def _not_done(code: int, text: str) -> Result:
    return Result(code=code, text=text, outcome=Outcome.NOT_DONE)
