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
- A session belongs to one lineage (`raftd.shared.lineage`). In another lineage, its id may belong to another
  client.
- `first_outstanding` never decreases, and passes a number only once its result has arrived or its caller has
  given up.
- The window stays within `SessionLimits`. Commands queue, in order of arrival, while it is full.

This module assigns the numbers and registers sessions; `raftd.shared.session.pipeline` batches, sends and
retries.
`clientctl.client` uses one session for its writes. Nodes and proxies keep one per user on behalf of clients
that have none, such as etcd's.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import takewhile
from typing import Final

import trio

from raftd.shared import errors
from raftd.shared.lineage import OTHER_LINEAGE
from raftd.shared.pb.session_pb2 import Registered
from raftd.shared.session.commands import Results, each_of
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, SESSION_TRUSTED_S, SessionLimits
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.queues import CommandQueue
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.future import result_of

NewCommand = tuple[Kind, bytes, float, Callable[[Result], None]]
"""The arguments of `Session.begin`."""

_EXPIRED: Final = int(Outcome.SESSION_EXPIRED)


class Numbering[Waiter]:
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
        self._outstanding: dict[int, Waiter] = {}

    def __len__(self) -> int:
        """Return the window's size: the count of numbers from the lowest outstanding one to the last
        assigned."""
        return self._next - self.first_outstanding

    def take(self, waiters: Sequence[Waiter]) -> range:
        """Assign a new number to each waiter. The numbers are outstanding until they are settled."""
        numbers = range(self._next, self._next + len(waiters))
        self._outstanding.update(zip(numbers, waiters, strict=True))
        self._next = numbers.stop
        return numbers

    def settle(self, numbers: Iterable[int]) -> list[Waiter]:
        """Remove numbers whose results have arrived or whose callers have given up, and return their waiters.

        Each number must be settled only once.
        """
        waiters = [self._outstanding.pop(number) for number in numbers]
        self.first_outstanding = next(iter(self._outstanding), self._next)
        return waiters


class _Command:
    """A command that has no result yet: in its session's queue, or with a `number` in a `registration`."""

    registration: _Registration | None = None
    number = 0
    expired_sessions = 0
    """How many sessions have expired while this command was waiting in them."""

    def __init__(
        self,
        session: Session,
        kind: Kind,
        request: bytes,
        deadline: float,
        finish: Callable[[Result], None],
    ) -> None:
        self.session = session
        self.kind = kind
        self.request = request
        self.size = len(request) + COMMAND_BYTES_OVERHEAD
        self.deadline = deadline
        self.finish = finish

    def withdraw(self) -> None:
        self.session._withdraw(self)


class _Registration:
    """A session that the server has registered, and its outstanding commands."""

    def __init__(self, session: int, finish: Callable[[_Registration, Results], None]) -> None:
        self.id = session
        self.numbering = Numbering[_Command]()
        self.finish = partial(finish, self)
        self.used_at = math.inf
        """When the session was last renewed: by its registration, or by a command that has entered the log or
        still may. Infinite for a resumed session, which must not be replaced, because its first command must
        keep its number."""


class Session(CommandQueue):
    """Executes commands exactly once, however often they are retried.

    The session is registered lazily, by the first command. `limits` bound the window of commands without a
    known result.

    The server expires a session that is idle for too long, or when there are too many. Commands that
    certainly did not run are then retried in a new session. The others fail as unknown, because a retry under
    a new number could execute them twice. So a session that has been idle for long is replaced before it is
    used again: if it had expired unnoticed, a failover would leave the next write's outcome unknown.

    Only nodes set `user`. For anybody else, the stream's credentials identify the user.
    """

    def __init__(self, pipeline: Pipeline, limits: SessionLimits | None = None, user: str = "") -> None:
        self.cluster_id = 0
        """The lineage of the last registration; 0 if it is not known."""
        self._user = user
        self._pipeline = pipeline
        self._limits = limits or SessionLimits()
        self._registration: _Registration | None = None
        self._registration_done: trio.Event | None = None
        """The event for the end of the registration that is in flight; None if there is none."""
        self._queue: dict[_Command, None] = {}
        """The commands that have no number yet, in order."""
        self._window_bytes = 0
        """The total size of the commands that have a number, but no result."""

    @property
    def id(self) -> int:
        """The session id, or 0 before the session is registered."""
        return self._registration.id if self._registration else 0

    @property
    def is_idle(self) -> bool:
        return not (self._queue or self._window_bytes)

    def resume(self, session: int, cluster_id: int = 0) -> None:
        """Resume a session of this lineage whose first command may have been sent, but has no result.

        The next command must be the same one. It gets the same sequence number, so it is not executed twice.
        """
        self.cluster_id = cluster_id
        self._registration = registration = _Registration(session, self._on_results)
        self._pipeline.resume(session, registration.numbering.first_outstanding, registration.finish)

    def abandon(self) -> None:
        """Give up the session, because the cluster has another lineage now. Call this between streams, and
        only if no other session uses the pipeline. Commands that may have run fail as unknown, and the others
        are retried in a new session."""
        self._registration = None
        self.cluster_id = 0
        self._pipeline.expire_sessions(*OTHER_LINEAGE)

    def begin(
        self, kind: Kind, request: bytes, deadline: float, finish: Callable[[Result], None]
    ) -> Callable[[], None]:
        """Start one command, with a `deadline` on Trio's clock. `request` is the serialized etcd request.

        `finish` is called once, with a result whose outcome is DEFINITE (its code is the server's response),
        NOT_DONE (certainly no effect) or UNKNOWN. Ignore its session and sequence fields. The returned
        function withdraws the command: an unsent one is then never sent, and `finish` is not called.
        """
        command = _Command(self, kind, request, deadline, finish)
        if len(request) > self._pipeline.limits.request_bytes_max:
            finish(_not_done(*errors.REQUEST_TOO_LARGE))
        else:
            self._queue[command] = None
            self._pipeline.gather(self, 1, command.size, deadline)
        return command.withdraw

    async def execute(self, kind: Kind, request: bytes, deadline: float) -> Result:
        """Like `begin`, but return the result. Raises only `trio.Cancelled`, which withdraws the command."""
        result: Result = await result_of(partial(self.begin, kind, request, deadline))
        return result

    def begin_all(self, commands: Sequence[NewCommand]) -> int:
        """Start as many commands as need not wait for capacity, in order, and return their number."""
        bytes_max = self._pipeline.limits.request_bytes_max
        # Stop before the first request that is too large.
        sizes = list(takewhile(bytes_max.__ge__, [len(request) for _, request, _, _ in commands]))
        queued_count = len(self._queue)
        queued_bytes = self._pipeline.queues.size_bytes
        count = how_many_fit(
            sizes, lambda size, count: self._has_room(size + queued_bytes, count + queued_count)
        )
        self._enqueue([_Command(self, *command) for command in commands[:count]])
        return count

    def begin_together(self, commands: Sequence[NewCommand]) -> list[Callable[[], None]]:
        """Like `begin` for each of a few small commands, but the first is not sent ahead of the others."""
        added = [_Command(self, *command) for command in commands]
        self._enqueue(added)
        return [command.withdraw for command in added]

    async def close(self, deadline: float) -> None:
        """Close the session on the server, so that it can be dropped right away.

        If the server does not answer by `deadline`, the session is left to expire.
        """
        with trio.CancelScope(deadline=deadline):
            if self._registration_done is not None:
                await self._registration_done.wait()
        registration, self._registration = self._registration, None
        if registration is not None and self._pipeline.refusal is None:
            await result_of(partial(self._begin_closing, registration, deadline))

    def _begin_closing(
        self, registration: _Registration, deadline: float, finish: Callable[[Result], None]
    ) -> Callable[[], None]:
        command = _Command(self, Kind.CLOSE, b"", deadline, finish)
        # An expired session need not be replaced just to close it.
        command.expired_sessions = self._limits.registrations_max
        self._submit(registration, [command])
        return command.withdraw

    # The queue

    def _enqueue(self, commands: list[_Command], *, at_front: bool = False) -> None:
        if commands:
            added = dict.fromkeys(commands)
            if at_front:
                self._queue = added | self._queue
            else:
                self._queue |= added
            size = sum([command.size for command in commands])
            deadline = min([command.deadline for command in commands])
            self._pipeline.gather(self, len(commands), size, deadline)

    def _dequeue(self, commands: list[_Command]) -> list[_Command]:
        if len(commands) == len(self._queue):
            self._queue = {}
        else:
            for command in commands:
                del self._queue[command]
        self._pipeline.queues.on_removed(len(commands), sum([command.size for command in commands]))
        return commands

    def fill(self, now: float) -> bool:
        """Number the queued commands that fit in the window, and pass them to the pipeline. Return True if
        some remain.

        A command gets its number only here, and not when it arrives. No server can have seen a command
        without a number, so such a command can fail as not done, or be withdrawn without a trace. Late
        commands are failed last, because their callbacks may add commands to the queue that is being walked.
        """
        if self._pipeline.refusal is not None:
            self.end_all(*self._pipeline.refusal)
        idle_registration = None if self._window_bytes else self._registration
        if idle_registration is not None and now - idle_registration.used_at > SESSION_TRUSTED_S:
            self._registration = None
        if self._registration is None:
            self._register(now)
            return bool(self._queue)
        fitting_commands: list[_Command] = []
        late_commands: list[_Command] = []
        size = 0
        for command in self._queue:
            if command.deadline <= now:
                late_commands.append(command)
                continue
            size += command.size
            if not self._has_room(size, len(fitting_commands) + 1):
                break  # later ones wait too, so that small requests cannot starve a large one
            fitting_commands.append(command)
        if fitting_commands:
            self._submit(self._registration, self._dequeue(fitting_commands))
        self._fail_queued(late_commands, _TIMED_OUT)
        return bool(self._queue)

    def expire(self, now: float) -> float:
        self._fail_queued([command for command in self._queue if command.deadline <= now], _TIMED_OUT)
        return min([math.inf, *[command.deadline for command in self._queue]])

    def end_all(self, code: int, text: str, body: bytes = b"") -> None:
        self._fail_queued(list(self._queue), _not_done(code, text, body))

    def _fail_queued(self, commands: list[_Command], result: Result) -> None:
        for command in commands:
            if command in self._queue:  # an earlier callback may have withdrawn it
                self._dequeue([command])
                command.finish(result)

    # The window

    def _has_room(self, size: int, count: int) -> bool:
        """True if the window and the pipeline can take `count` more commands of `size` bytes in total. A
        single command may exceed the window's bytes if it is alone, or it could never be sent."""
        limits = self._limits
        is_alone = count == 1 and self._window_bytes == 0
        return (
            self._registration is not None
            and len(self._registration.numbering) + count <= limits.window_operations_max
            and (is_alone or self._window_bytes + size <= limits.window_bytes_max)
            and self._pipeline.has_capacity(size, count)
        )

    def _submit(self, registration: _Registration, commands: list[_Command]) -> None:
        """Number the commands, and add them to the pipeline."""
        numbered = []
        for command, number in zip(commands, registration.numbering.take(commands), strict=True):
            command.registration, command.number = registration, number
            self._window_bytes += command.size
            numbered.append((number, command.kind, command.request, command.deadline))
        first_outstanding = registration.numbering.first_outstanding
        self._pipeline.take(registration.id, first_outstanding, numbered, registration.finish, 0, self._user)

    def _withdraw(self, command: _Command) -> None:
        if (registration := command.registration) is not None:
            registration.used_at = current_time()
            self._settle(registration, [command.number])
            self._pipeline.withdraw(registration.id, command.number)
        elif command in self._queue:
            self._dequeue([command])

    def _settle(self, registration: _Registration, numbers: list[int]) -> list[_Command]:
        commands = registration.numbering.settle(numbers)
        for command in commands:
            command.registration = None
            self._window_bytes -= command.size
        return commands

    def _on_results(self, registration: _Registration, final_results: Results) -> None:
        """Pass final results to their callers, and queue the commands of an expired session again.

        All numbers are settled before the first callback runs, so that a command which the callback adds
        finds the window open, and carries the new `first_outstanding`.

        SESSION_EXPIRED arrives here only for a command of which no attempt can have run: for any other
        command, the pipeline has changed the outcome to UNKNOWN. So it is safe to send the command under a
        new number in a new session. The command returns to the front of the queue, ahead of the commands that
        arrived after it.
        """
        results = each_of(final_results)
        commands = self._settle(registration, [result.sequence for result in results])
        # A refused command may not have renewed the session, so it does not count as a use. A command with an
        # unknown outcome counts, because it may still run until a later command of the same session has.
        if any(result.code == errors.OK or result.outcome == Outcome.UNKNOWN for result in results):
            registration.used_at = current_time()
        retries = []
        for command, result in zip(commands, results, strict=True):
            if result.outcome != _EXPIRED:
                command.finish(result)
                continue
            if self._registration is registration:
                self._registration = None
            command.expired_sessions += 1
            if command.expired_sessions < self._limits.registrations_max:
                retries.append(command)
            else:
                command.finish(_not_done(errors.UNAVAILABLE, "clientctl: the session expired repeatedly"))
        self._enqueue(retries, at_front=True)

    # Registering

    def _register(self, now: float) -> None:
        """Start a registration for all queued commands, unless one is in flight. Its timeout derives from the
        first command's deadline, but it continues if that command is withdrawn."""
        if (
            self._queue
            and self._registration_done is None
            and self._pipeline.has_capacity(COMMAND_BYTES_OVERHEAD)
        ):
            self._registration_done = trio.Event()
            left_s = max(next(iter(self._queue)).deadline - now, self._limits.registration_timeout_min_s)
            ends_at = now + min(left_s, self._limits.registration_timeout_max_s)
            self._pipeline.register(ends_at, self._on_registered, self._user)

    def _on_registered(self, result: Result) -> None:
        assert self._registration_done is not None, "no registration is in flight"
        self._registration_done.set()
        self._registration_done = None
        if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
            registered = Registered.FromString(result.body)
            self._registration = _Registration(registered.session, self._on_results)
            self._registration.used_at = current_time()
            self.cluster_id = registered.cluster_id
        elif not errors.TIMEOUT.matches(result):  # after a timeout, `fill` tries again
            # Even if the registration's own outcome is unknown, the commands that need it were never sent.
            self.end_all(result.code or errors.UNAVAILABLE, result.text, result.body)


def how_many_fit(sizes: Sequence[int], has_capacity: Callable[[int, int], bool]) -> int:
    """Return how many operations fit, counting from the first. `sizes` are their request sizes.

    `has_capacity(size, count)` is true if `count` operations totalling `size` bytes fit.
    """
    count, size = len(sizes), sum(sizes) + COMMAND_BYTES_OVERHEAD * len(sizes)
    while count and not has_capacity(size, count):
        count -= 1
        size -= sizes[count] + COMMAND_BYTES_OVERHEAD
    return count


def _not_done(code: int, text: str, body: bytes = b"") -> Result:
    return Result(code=code, text=text, body=body, outcome=Outcome.NOT_DONE)


_TIMED_OUT: Final = _not_done(*errors.TIMEOUT)
