"""Client sessions: exactly-once writes through deduplication (Raft thesis §6.3).

A client whose connection breaks cannot know whether its write ran, and a blind retry might run it twice. A
*session* makes the retry safe. The client registers a session through the log, and gives each command a
sequence number. Every replica stores the results by (session, sequence number), and answers a retry from
there instead of executing it. Each batch also carries `first_outstanding`, the lowest number that the client
is still waiting for. Replicas discard the results below it, and never execute those numbers.

    client                                    cluster
    register                           --->   session 7
    7/1 put a, first_outstanding=1     --->   executes it at revision 10; the reply is lost
    7/1 put a, first_outstanding=1     --->   duplicate: replies "revision 10" again
    7/2 put b, first_outstanding=2     --->   discards the result of 7/1; executes at revision 11

The *window* is the span of numbers from `first_outstanding` to the last one assigned.

Invariants:
- Within a session, a command keeps its sequence number across all retries, and no number is reused.
- A command that may have run is never sent under another number or in another session. If its session
  expires, its outcome is reported as unknown.
- A session belongs to one history (`raftd.shared.history`). In another, its id may be somebody else's.
- `first_outstanding` never decreases, and passes a number only once its result has arrived or its caller has
  given up.
- The window stays within `SessionLimits`. Callers wait, in order of arrival, while it is full.

This module assigns the numbers and registers sessions; `raftd.shared.session.pipeline` sends and retries.
`clientctl.client` uses one session for its writes. Nodes and proxies keep several on behalf of clients that
have none, such as etcd's.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Final, Generic, TypeVar

import trio

from raftd.shared import errors
from raftd.shared.history import OTHER_HISTORY
from raftd.shared.pb.session_pb2 import Registered
from raftd.shared.session.commands import Results, each_of
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, SessionLimits
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline, result_of

_Waiter = TypeVar("_Waiter")

NewCommand = tuple[Kind, bytes, float, Callable[[Result], None]]
"""A command for `Session.begin_all`: kind, serialized request, deadline, and the callback for the result."""

_EXPIRED: Final = int(Outcome.SESSION_EXPIRED)


class Numbering(Generic[_Waiter]):
    """Assigns a session's sequence numbers 1, 2, 3…, and holds the waiter for each one's result.

    A number whose caller gave up counts as settled, although its command may still be in flight. This is safe
    because the cluster never executes a number below a `first_outstanding` that it has seen: once a command
    carrying a higher value has run, the abandoned command either took effect before it or never will.
    """

    def __init__(self) -> None:
        self.first_outstanding = 1
        """The lowest outstanding number, or the next one to be assigned when none is outstanding; LogCabin's
        `first_outstanding_rpc`."""
        self._next = 1
        # In ascending order of sequence number.
        self._outstanding: dict[int, _Waiter] = {}

    def __len__(self) -> int:
        """Return the window's size: the count of numbers from the lowest outstanding one to the last
        assigned."""
        return self._next - self.first_outstanding

    def take(self, waiters: Sequence[_Waiter]) -> range:
        """Assign a new number to each waiter. The numbers are outstanding until they are settled."""
        numbers = range(self._next, self._next + len(waiters))
        self._outstanding.update(zip(numbers, waiters, strict=True))
        self._next = numbers.stop
        return numbers

    def settle(self, numbers: Iterable[int]) -> list[_Waiter]:
        """Remove numbers whose results have arrived or whose callers have given up, and return their waiters.

        Each number must be settled only once.
        """
        waiters = [self._outstanding.pop(number) for number in numbers]
        self.first_outstanding = next(iter(self._outstanding), self._next)
        return waiters


class _Registration:
    """A session that the server has registered, and the callers that wait for its results.

    For each command, `numbering` holds the caller's callback and the bytes that the request occupies in the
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
    """Executes commands exactly once, however often they are retried.

    The session is registered lazily, by the first command. `limits` bound the window of commands without a
    known result; callers wait while it is full.

    The server expires a session that is idle for too long, or when there are too many. Commands that
    certainly did not run are then retried in a new session. The others fail as unknown, because a retry under
    a new number could execute them twice.

    Only nodes set `user`. For anybody else, the stream's credentials identify the user.
    """

    def __init__(self, pipeline: Pipeline, limits: SessionLimits | None = None, user: str = "") -> None:
        self.cluster_id = 0
        """The history of the last registration; 0 if it is not known."""
        self._user = user
        self._pipeline = pipeline
        self._limits = limits or SessionLimits()
        self._registration: _Registration | None = None
        self._attempt: _Attempt | None = None
        self._window_bytes = 0
        self._admission_lock = trio.StrictFIFOLock()
        """Held by the caller that is waiting for capacity. Later callers queue behind it, however small their
        requests."""
        self._capacity_waiters = trio.lowlevel.ParkingLot()

    @property
    def id(self) -> int:
        """The session id, or 0 before the session is registered."""
        return self._registration.id if self._registration else 0

    def resume(self, session: int) -> None:
        """Resume a registered session whose first command may have been sent, but has no result.

        The next command must be the same one. It gets the same sequence number, so it is not executed twice.
        """
        self._registration = registration = _Registration(session, self._finish)
        self._pipeline.resume(session, registration.numbering.first_outstanding, registration.finish)

    def abandon(self) -> None:
        """Give up the session, because the cluster has another history now. Call this between streams, and
        only if no other session uses the pipeline. Commands that may have run fail as unknown, and the others
        are retried in a new session."""
        self._registration, self.cluster_id = None, 0
        self._pipeline.expire_sessions(*OTHER_HISTORY)

    def has_capacity(self, size: int) -> bool:
        """True if a request of `size` bytes can be sent without waiting for other results."""
        return self._registration is None or self._has_capacity(
            self._registration, size + COMMAND_BYTES_OVERHEAD
        )

    async def execute(self, kind: Kind, request: bytes, deadline: float) -> Result:
        """Execute one command, with a `deadline` on Trio's clock. `request` is the serialized etcd request.

        The result's outcome is DEFINITE (its code is the server's response), NOT_DONE (certainly no effect)
        or UNKNOWN. Ignore its session and sequence fields. Raises only `trio.Cancelled`; an unsent command is
        then never sent, and the outcome of a sent one is unknown.
        """
        if len(request) > self._pipeline.limits.request_bytes_max:
            return _not_done(*errors.REQUEST_TOO_LARGE)
        size = len(request) + COMMAND_BYTES_OVERHEAD
        for _ in range(self._limits.registrations_max):
            registration = self._registration or await self._ensure_registered(deadline)
            if isinstance(registration, Result):
                return registration
            if deadline <= trio.current_time():
                return _not_done(*errors.TIMEOUT)
            if not self._has_capacity(registration, size) and (
                refusal := await self._enter_window(registration, size, deadline)
            ):
                return refusal
            if registration is not self._registration:
                continue  # it ended while this caller was waiting
            result: Result = await result_of(partial(self._begin, registration, kind, request, deadline))
            if result.outcome != Outcome.SESSION_EXPIRED:
                return result
        return _not_done(errors.UNAVAILABLE, "clientctl: the session expired repeatedly")

    def begin_all(self, commands: Sequence[NewCommand]) -> list[Callable[[], None]]:
        """Start as many commands as there is capacity for, in order, and send them as a batch.

        A pipeline task calls each command's callback once, with its result. If the outcome is
        SESSION_EXPIRED, the caller should retry with `execute`. Returns one function per started command that
        withdraws it, after which its callback is not called.
        """
        registration = self._registration
        if registration is None:
            return []
        bytes_max = self._pipeline.limits.request_bytes_max
        sizes = list(takewhile(bytes_max.__ge__, [len(request) for _, request, _, _ in commands]))
        count = how_many_fit(sizes, partial(self._has_capacity, registration))
        numbers = self._submit(registration, commands[:count]) if count else ()
        return [partial(self._withdraw, registration, number) for number in numbers]

    async def close(self, deadline: float) -> None:
        """Close the session on the server, so that it can be dropped right away.

        If the server does not answer by `deadline`, the session is left to expire.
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
        (number,) = self._submit(registration, [(kind, request, deadline, finish)])
        return partial(self._withdraw, registration, number)

    def _submit(self, registration: _Registration, commands: Sequence[NewCommand]) -> range:
        """Number the commands, add them to the pipeline, and return their numbers."""
        kinds, requests, deadlines, callbacks = zip(*commands, strict=True)
        sizes = [len(request) + COMMAND_BYTES_OVERHEAD for request in requests]
        self._window_bytes += sum(sizes)
        numbers = registration.numbering.take(list(zip(callbacks, sizes, strict=True)))
        first_outstanding = registration.numbering.first_outstanding
        waiting = list(zip(numbers, kinds, requests, deadlines, strict=True))
        self._pipeline.take(registration.id, first_outstanding, waiting, registration.finish, 0, self._user)
        return numbers

    def _withdraw(self, registration: _Registration, number: int) -> None:
        self._pipeline.withdraw(registration.id, number)
        ((_, size),) = registration.numbering.settle([number])
        self._window_bytes -= size
        self._capacity_waiters.unpark()

    def _finish(self, registration: _Registration, ended: Results) -> None:
        results = each_of(ended)
        waiters = registration.numbering.settle([result.sequence for result in results])
        self._window_bytes -= sum([size for _, size in waiters])
        if self._registration is registration and _EXPIRED in [result.outcome for result in results]:
            self._registration = None
        for (finish, _), result in zip(waiters, results, strict=True):
            finish(result)
        self._capacity_waiters.unpark()

    # The window

    async def _enter_window(self, registration: _Registration, size: int, deadline: float) -> Result | None:
        """Wait until both the window and the pipeline have capacity for `size` bytes.

        Callers are admitted in order of arrival, so that small requests cannot starve a large one. Returns
        None on success, or the command's failure result on timeout or shutdown.
        """
        with trio.CancelScope(deadline=deadline) as timeout:
            async with self._admission_lock:
                while self._pipeline.refusal is None and not self._fits(registration, size):
                    if self._pipeline.has_capacity(size):
                        await self._capacity_waiters.park()
                    else:
                        await self._pipeline.wait_for_capacity(size)
        if self._pipeline.refusal is not None:
            return _not_done(*self._pipeline.refusal)
        return _not_done(*errors.TIMEOUT) if timeout.cancelled_caught else None

    def _has_capacity(self, registration: _Registration, size: int, count: int = 1) -> bool:
        return not self._admission_lock.locked() and self._fits(registration, size, count)

    def _fits(self, registration: _Registration, size: int, count: int = 1) -> bool:
        limits = self._limits
        return (
            len(registration.numbering) + count <= limits.window_operations_max
            and (
                (count == 1 and self._window_bytes == 0)
                or self._window_bytes + size <= limits.window_bytes_max
            )
            and self._pipeline.has_capacity(size, count)
        )

    # Registering

    async def _ensure_registered(self, deadline: float) -> _Registration | Result:
        """Return the current registration, registering first if necessary. On failure, return the command's
        result instead."""
        with trio.CancelScope(deadline=deadline):
            while (current := self._registration) is None:
                attempt = await self._join_attempt(deadline)
                await attempt.done.wait()
                if attempt.failure is not None and not _timed_out(attempt.failure):
                    return attempt.failure
            return current
        return _not_done(*errors.TIMEOUT)

    async def _join_attempt(self, deadline: float) -> _Attempt:
        """Return the registration attempt in flight, or start one once the pipeline has capacity.

        An attempt continues if the caller that started it gives up, because others may be waiting for it.
        Only its timeout derives from that caller's `deadline`.
        """
        await self._pipeline.wait_for_capacity(COMMAND_BYTES_OVERHEAD)
        if self._attempt is None:
            self._attempt = attempt = _Attempt()
            left_s = max(deadline - trio.current_time(), self._limits.registration_timeout_min_s)
            ends_at = trio.current_time() + min(left_s, self._limits.registration_timeout_max_s)
            if self._pipeline.refusal is None:
                self._pipeline.register(ends_at, self._finish_registration, self._user)
            else:
                self._attempt = None
                attempt.failure = _not_done(*self._pipeline.refusal)
                attempt.done.set()
            return attempt
        return self._attempt

    def _finish_registration(self, result: Result) -> None:
        attempt, self._attempt = self._attempt, None
        assert attempt is not None, "no registration is in flight"
        if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
            registered = Registered.FromString(result.body)
            self._registration = _Registration(registered.session, self._finish)
            self.cluster_id = registered.cluster_id
        else:
            # Even if the registration's own outcome is unknown, the commands that need it were never sent.
            attempt.failure = _not_done(result.code or errors.UNAVAILABLE, result.text)
        attempt.done.set()


def how_many_fit(sizes: Sequence[int], has_capacity: Callable[[int, int], bool]) -> int:
    """Return how many operations fit, counting from the first. `sizes` are their request sizes.

    `has_capacity(size, count)` is true if `count` operations totalling `size` bytes fit.
    """
    count, size = len(sizes), sum(sizes) + COMMAND_BYTES_OVERHEAD * len(sizes)
    while count and not has_capacity(size, count):
        count -= 1
        size -= sizes[count] + COMMAND_BYTES_OVERHEAD
    return count


def _timed_out(result: Result) -> bool:
    """True if a registration attempt timed out. Callers with later deadlines then retry."""
    return (result.code, result.text) == errors.TIMEOUT


def _not_done(code: int, text: str) -> Result:
    return Result(code=code, text=text, outcome=Outcome.NOT_DONE)
