"""Tracks pending commands by session, as a state machine without I/O.

Each command arrives with the sequence number that its session assigned. It is retried under that number, on
one stream after another, until its result arrives or its deadline passes. Called by
`raftd.shared.session.pending`.

Invariants:
- A pending command is in exactly one of its session's `unsent` and `sent`; a finished one is in neither.
- A session is in `_sessions_with_unsent` if it has unsent commands, and in `_sessions` if it has any
  commands.
- A command gets exactly one result, unless it is withdrawn. It goes to the session's latest `finish`.
- A failure is reported as "not done" only if no attempt can have entered the log. A server's "not done"
  covers one attempt, and says nothing about earlier ones.
- Retrying a command under its number is always safe: the cluster executes each number at most once, and never
  one below a `first_outstanding` that it has seen.
- Before its deadline, no command is reported as unknown while a draining stream may still answer it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from operator import attrgetter, itemgetter
from typing import Final

from raftd.shared import errors
from raftd.shared.session.deadlines import is_too_late_to_retry, remaining_ms
from raftd.shared.session.draining import Drain
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD, DRAINING_STREAMS_MAX, PipelineLimits
from raftd.shared.session.messages import Batch, Kind, Outcome, Result, Written
from raftd.shared.session.totals import ReplySummary, Totals

PendingCommand = tuple[int, int, bytes, float]
"""A pending command: sequence number, kind, serialized request, deadline (inf for none)."""
Results = Sequence[Result] | Written
"""Individual results, or the results of several puts packed into one `Written`."""
Finish = Callable[[Results], None]
"""A callback that receives one session's results. An empty `Written` means that another callback has replaced
this one, and no more results will follow."""
Ended = tuple[Finish, Results]
"""A callback and its results. Delivery is deferred until the state is consistent, because the callback may
add commands."""

_DEFINITE: Final = int(Outcome.DEFINITE)
_SESSION: Final = attrgetter("session")
# The fields of `PendingCommand`.
_NUMBER: Final = itemgetter(0)
_DEADLINE: Final = itemgetter(3)

# Rejections with these codes are deterministic: every node would give the same one at any time. So they prove
# that no other node executed the command.
_REFUSED_EVERYWHERE = frozenset(
    {
        errors.INVALID_ARGUMENT,
        errors.OUT_OF_RANGE,
        errors.FAILED_PRECONDITION,
        errors.NOT_FOUND,
        errors.PERMISSION_DENIED,
        errors.UNAUTHENTICATED,
        errors.UNIMPLEMENTED,
    }
)


@dataclass(slots=True, eq=False)
class _Session:
    """A session that has pending commands. The dictionaries are keyed by sequence number."""

    id: int
    finish: Finish
    stream_number: int
    user: str = ""
    first_outstanding: int = 0
    unsent: dict[int, PendingCommand] = field(default_factory=dict)
    sent: dict[int, PendingCommand] = field(default_factory=dict)
    uncertain_attempts: dict[int, int] = field(default_factory=dict)
    """For each command that has any, the number of earlier attempts that may have entered the log."""


class PendingCommands:
    """The pending commands of all sessions. `sent` and `unsent` count them."""

    def __init__(self, limits: PipelineLimits, totals: Totals) -> None:
        self.sent = self.unsent = 0
        self._limits = limits
        self._totals = totals
        self._sessions: dict[int, _Session] = {}
        self._sessions_with_unsent: OrderedDict[_Session, None] = OrderedDict()
        self._registrations: dict[int, tuple[Callable[[Result], None], str]] = {}
        """The callback and the user of each pending registration."""
        self._next_registration = 1
        self.drains: list[Drain] = []
        self._held_results: dict[tuple[int, int], Result] = {}
        """Responses with an unknown outcome from the current stream, by session and number. They are held
        because a draining stream may still deliver a definite result. Their commands remain in `sent`."""

    def waiting_for(self, session_id: int, finish: Finish) -> int:
        """Return the number of pending commands of this session whose results will go to `finish`."""
        session = self._sessions.get(session_id)
        if session is None or session.finish != finish:
            return 0
        return len(session.sent) + len(session.unsent)

    # Adding and withdrawing

    def take(
        self,
        session_id: int,
        first_outstanding: int,
        commands: Iterable[PendingCommand],
        finish: Finish,
        stream_number: int = 0,
        user: str = "",
    ) -> None:
        """Add one or more commands of a session. From now on, all of the session's results go to `finish`.

        A client that reconnects resends its pending commands on a new stream, with a higher `stream_number`.
        Commands with a lower one are ignored, because the client no longer reads that stream.

        A sequence number that is already pending is not queued twice; the later deadline applies. The
        session's `first_outstanding` never decreases.
        """
        session = self._sessions.get(session_id)
        if session is None:
            session = self._sessions[session_id] = _Session(session_id, finish, stream_number, user)
        if stream_number < session.stream_number:
            return
        if session.finish != finish:
            replaced_finish = session.finish
            session.finish = finish
            session.stream_number = stream_number
            replaced_finish(Written(session.id, (), 0))  # see `Finish`
        if first_outstanding > session.first_outstanding:
            session.first_outstanding = first_outstanding
        unsent, sent, totals = session.unsent, session.sent, self._totals
        new_commands = {_NUMBER(command): command for command in commands}
        for pending in (sent, unsent):
            for number in pending.keys() & new_commands.keys():
                _, kind, request, deadline = pending[number]
                pending[number] = (number, kind, request, max(deadline, _DEADLINE(new_commands.pop(number))))
        if new_commands:
            unsent.update(new_commands)
            self._sessions_with_unsent[session] = None
            self.unsent += len(new_commands)
            totals.operations += len(new_commands)
            totals.size += COMMAND_BYTES_OVERHEAD * len(new_commands) + sum(
                [len(request) for _, _, request, _ in new_commands.values()]
            )
            totals.nearest = min(totals.nearest, *map(_DEADLINE, new_commands.values()))

    def resume(self, session_id: int, number: int, finish: Finish) -> None:
        """Record that a command, which has not been added yet, may already have entered the log."""
        self._sessions[session_id] = _Session(session_id, finish, 0, uncertain_attempts={number: 1})

    def register(self, deadline: float, finish: Callable[[Result], None], user: str = "") -> int:
        """Queue a session registration. Returns its sequence number in session 0, for `withdraw`."""
        number = self._next_registration
        self._next_registration += 1
        self._registrations[number] = finish, user
        self.take(0, 0, [(number, Kind.REGISTER, b"", deadline)], self._finish_registrations)
        return number

    @property
    def is_registering(self) -> bool:
        return bool(self._registrations)

    def _finish_registrations(self, results: Results) -> None:
        for result in each_of(results):
            finish, _ = self._registrations.pop(result.sequence)
            finish(result)

    def withdraw(self, session_id: int, number: int) -> None:
        """Drop a command whose caller has given up. It is not sent or retried."""
        session = self._sessions.get(session_id)
        if session is not None and (number in session.sent or number in session.unsent):
            self._remove(session, [number])

    def withdraw_all(self, session_id: int, finish: Finish) -> None:
        """Drop all commands of a session whose results would go to `finish`."""
        session = self._sessions.get(session_id)
        if session is not None and session.finish == finish:
            self._remove(session, [*session.sent, *session.unsent])

    # Sending

    def next_batches(self, now: float, message_bytes: int) -> tuple[list[Batch], int]:
        """Return unsent commands for the next message, one Batch per session, and the message's new size.

        The commands are marked as sent. `message_bytes` is the size of the message so far. Sessions are
        served round-robin, so that none starves the others.
        """
        batches: list[Batch] = []
        capacity = self._limits.message_operations_max
        while self._sessions_with_unsent and capacity:
            session = next(iter(self._sessions_with_unsent))
            batch, message_bytes = self._next_batch(session, now, message_bytes, capacity)
            count = len(batch.kinds)
            if not count and session.unsent:
                break
            capacity -= count
            if session.id:
                batches.append(batch)
            else:  # registrations may belong to different users, so each gets its own batch
                batches += [batch.between(index, index + 1) for index in range(count)]
            self._sessions_with_unsent.pop(session)
            if session.unsent:
                self._sessions_with_unsent[session] = None
                break
        return batches, message_bytes

    def user_of(self, batch: Batch) -> str:
        """Return the user of a batch that `next_batches` has just returned."""
        if batch.session:
            return self._sessions[batch.session].user
        _, user = self._registrations[batch.sequences[0]]
        return user

    def _next_batch(
        self, session: _Session, now: float, message_bytes: int, capacity: int
    ) -> tuple[Batch, int]:
        """Return up to `capacity` commands of one session that fit in the message, and the message's new
        size.

        An empty message gets at least one command, however large.
        """
        commands = list(islice(session.unsent.values(), capacity))
        count_min = 0 if message_bytes else 1
        message_bytes += sum([len(request) for _, _, request, _ in commands]) + COMMAND_BYTES_OVERHEAD * len(
            commands
        )
        while message_bytes > self._limits.message_bytes_max and len(commands) > count_min:
            _, _, omitted_request, _ = commands.pop()
            message_bytes -= len(omitted_request) + COMMAND_BYTES_OVERHEAD
        numbers, kinds, requests, deadlines = zip(*commands, strict=True) if commands else [()] * 4
        remaining_ms_by_deadline = {deadline: remaining_ms(deadline, now) for deadline in set(deadlines)}
        if len(commands) == len(session.unsent):
            session.sent.update(session.unsent)
            session.unsent.clear()
        else:
            for number in numbers:
                session.sent[number] = session.unsent.pop(number)
        self.sent += len(commands)
        self.unsent -= len(commands)
        timeouts_ms = tuple(map(remaining_ms_by_deadline.__getitem__, deadlines))
        return Batch(
            session.id, session.first_outstanding, numbers, bytes(kinds), requests, timeouts_ms
        ), message_bytes

    # Receiving

    def receive(
        self, results: Sequence[Result], written: Sequence[Written], now: float, summary: ReplySummary
    ) -> list[Ended]:
        """Process results from the current stream, ignoring those for commands that were not sent on it.

        A `Written` stays in one piece if all its puts are still awaited, which lets a proxy relay it without
        building a result for each. If a caller has withdrawn one, it is expanded and filtered like the other
        results.
        """
        deliveries: list[Ended] = []
        unpacked_results: list[Result] = []
        for puts in written:
            session = self._sessions.get(puts.session)
            numbers = set(puts.sequences)
            if session is not None and session.sent.keys() >= numbers and len(numbers) == len(puts.sequences):
                self._remove(session, puts.sequences)
                summary.served = True
                deliveries.append((session.finish, puts))
            else:
                unpacked_results += puts.results()
        for session_id, session_results in groupby(chain(results, unpacked_results), _SESSION):
            session = self._sessions.get(session_id)
            if session is not None and (
                final_results := self._receive_for_session(session, session_results, now, summary)
            ):
                deliveries.append((session.finish, final_results))
        return deliveries

    def _receive_for_session(
        self, session: _Session, results: Iterable[Result], now: float, summary: ReplySummary
    ) -> list[Result]:
        """Return the final results, and requeue the other commands for a retry."""
        final_results: list[Result] = []
        retries: dict[int, PendingCommand] = {}
        for result in results:
            _, number, code, text, _, outcome = result
            command = session.sent.pop(number, None)
            if command is None:
                continue
            _, _, request, _ = command
            if outcome == _DEFINITE:
                summary.served = True
            elif (final := _final_result(session, command, result, now)) is None:
                summary.send_again(text, is_unavailable=code == errors.UNAVAILABLE)
                retries[number] = command
                continue
            elif final.outcome == Outcome.UNKNOWN and self._is_owed(session.id, number):
                session.sent[number] = command
                self._held_results[session.id, number] = result
                continue
            else:
                summary.unavailable |= final.code == errors.UNAVAILABLE
                summary.served |= final.code != errors.UNAVAILABLE
                result = final
            self._totals.size -= len(request) + COMMAND_BYTES_OVERHEAD
            final_results.append(result)
        self._totals.operations -= len(final_results)
        self.sent -= len(final_results) + len(retries)
        if retries:
            self.unsent += len(retries)
            session.unsent = retries | session.unsent
            self._sessions_with_unsent[session] = None
        if session.uncertain_attempts:
            for _, number, _, _, _, _ in final_results:
                session.uncertain_attempts.pop(number, None)
        if self.drains:
            self._stop_expecting(session.id, [result.sequence for result in final_results])
        self._remove_if_idle(session)
        return final_results

    # Draining

    def begin_drain(self, drain: Drain) -> None:
        """Keep expecting the results of what was sent on the current stream. Call this just before
        `on_stream_ended`. Registrations are left out, because the next server may be of another lineage."""
        sessions = [session for session in self._sessions.values() if session.id]
        sent = {(session.id, number) for session in sessions for number in session.sent}
        if len(self.drains) < DRAINING_STREAMS_MAX and (owed := sent.difference(self._held_results)):
            drain.owed = owed
            self.drains.append(drain)

    def receive_drained(self, drain: Drain, results: Iterable[Result], now: float) -> list[Ended]:
        """Process results from a draining stream. Only a definite result ends its command, because any other
        result says nothing about later attempts."""
        deliveries: list[Ended] = []
        for result in results:
            session_id, number, _, _, _, outcome = result
            if (session_id, number) not in drain.owed:
                continue
            drain.settle(session_id, number)
            session = self._sessions[session_id]
            if outcome == _DEFINITE:
                self._remove(session, [number])
                deliveries.append((session.finish, [result]))
            elif outcome != Outcome.UNKNOWN:  # this attempt has not entered the log
                other_attempts = session.uncertain_attempts.pop(number) - 1
                if other_attempts:
                    session.uncertain_attempts[number] = other_attempts
        return deliveries + self._release_held(now)

    def end_drain(self, drain: Drain, now: float) -> list[Ended]:
        """Expect nothing more from a draining stream."""
        if drain in self.drains:
            self.drains.remove(drain)
        return self._release_held(now)

    def _is_owed(self, session_id: int, number: int) -> bool:
        return any((session_id, number) in drain.owed for drain in self.drains)

    def _release_held(self, now: float) -> list[Ended]:
        """Process the held responses again. A response stays held while a draining stream may still answer
        its command."""
        held, self._held_results = self._held_results, {}
        return self.receive(list(held.values()), (), now, ReplySummary(None))

    def _stop_expecting(self, session_id: int, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._held_results.pop((session_id, number), None)
            for drain in self.drains:
                drain.settle(session_id, number)

    # Failures and timeouts

    def on_stream_ended(self, *, unprocessed: bool) -> None:
        """Requeue the unanswered commands for the next stream, in order.

        `unprocessed` means that the server certainly did not read them.
        """
        for session in self._sessions.values():
            if session.sent:
                if not unprocessed:
                    for number in session.sent:
                        session.uncertain_attempts[number] = session.uncertain_attempts.get(number, 0) + 1
                session.unsent = session.sent | session.unsent
                session.sent = {}
                self._sessions_with_unsent[session] = None
        self.unsent += self.sent
        self.sent = 0
        self._held_results.clear()

    def expire(self, now: float) -> list[Ended]:
        """Fail the commands whose deadlines have passed: as not done if no attempt can have run, else as
        unknown.

        A command with an unknown outcome cannot run arbitrarily late. The session's `first_outstanding` moves
        past its number (see `Numbering`), and once a command carrying that value has run, no server executes
        it.
        """
        expired: list[tuple[_Session, list[int]]] = []
        for session in self._sessions.values():
            pending = [*session.sent.values(), *session.unsent.values()]
            numbers = [number for number, _, _, deadline in pending if deadline <= now]
            if numbers:
                expired.append((session, numbers))
            if len(numbers) < len(pending):
                nearest = min(deadline for _, _, _, deadline in pending if deadline > now)
                self._totals.nearest = min(self._totals.nearest, nearest)
        return [self._fail(session, numbers, *errors.TIMEOUT) for session, numbers in expired]

    def end_all(self, code: int, text: str, body: bytes = b"") -> list[Ended]:
        """Fail all commands with these `failure_fields`, as not done or unknown."""
        return [
            self._fail(session, [*session.sent, *session.unsent], code, text, body=body)
            for session in list(self._sessions.values())
        ]

    def expire_sessions(self, code: int, text: str) -> list[Ended]:
        """Fail the commands of all sessions, as if those had expired. Registrations remain."""
        return [
            self._fail(session, [*session.sent, *session.unsent], code, text, Outcome.SESSION_EXPIRED)
            for session in list(self._sessions.values())
            if session.id
        ]

    def _fail(
        self,
        session: _Session,
        numbers: Sequence[int],
        code: int,
        text: str,
        if_not_done: Outcome = Outcome.NOT_DONE,
        body: bytes = b"",
    ) -> Ended:
        results = []
        for number in numbers:
            is_uncertain = number in session.sent or number in session.uncertain_attempts
            outcome = Outcome.UNKNOWN if is_uncertain else if_not_done
            held = self._held_results.get((session.id, number))
            if held is not None and held.outcome == Outcome.UNKNOWN:
                results.append(held)  # its text may say that the write has happened
            else:
                results.append(Result(session.id, number, code, text, body, outcome))
        self._remove(session, numbers)
        return session.finish, results

    def _remove(self, session: _Session, numbers: Sequence[int]) -> None:
        for number in numbers:
            command = session.sent.pop(number, None)
            if command is not None:
                self.sent -= 1
            else:
                command = session.unsent.pop(number)
                self.unsent -= 1
            _, _, request, _ = command
            self._totals.size -= len(request) + COMMAND_BYTES_OVERHEAD
            session.uncertain_attempts.pop(number, None)
        self._totals.operations -= len(numbers)
        if self.drains:
            self._stop_expecting(session.id, numbers)
        self._remove_if_idle(session)

    def _remove_if_idle(self, session: _Session) -> None:
        """Remove the session if it has no pending commands."""
        if not session.unsent:
            self._sessions_with_unsent.pop(session, None)
            if not session.sent:
                del self._sessions[session.id]


def each_of(results: Results) -> Sequence[Result]:
    """Unpack `results` into individual results."""
    return results.results() if isinstance(results, Written) else results


def _final_result(session: _Session, command: PendingCommand, result: Result, now: float) -> Result | None:
    """For a response other than DEFINITE, return the result to report to the caller, or None to retry.

    A response speaks only of the attempt that it answers. If an earlier attempt went unanswered, that one may
    have entered the log, and passing on "not done" would invite the caller to repeat a write that has
    happened. So such a command is retried under its number until a server gives the stored result, or refuses
    it for a reason that every server would have had for the earlier attempt too. At its deadline, `expire`
    reports it as unknown.
    """
    _, number, code, text, body, outcome = result
    uncertain_attempts = session.uncertain_attempts.get(number, 0)
    if outcome == Outcome.UNKNOWN and code == errors.UNAVAILABLE:
        # Deduplication makes a retry safe, and the next response may have a definite outcome.
        session.uncertain_attempts[number] = uncertain_attempts + 1
        return None
    if outcome == Outcome.NOT_DONE:
        if uncertain_attempts and code not in _REFUSED_EVERYWHERE:
            return None
        # A registration (session 0) is shared by several callers, so it is retried right up to its deadline.
        if code == errors.UNAVAILABLE and not (session.id and is_too_late_to_retry(_DEADLINE(command), now)):
            return None
    if outcome == Outcome.SESSION_EXPIRED and uncertain_attempts:
        # An earlier attempt may have run before the session expired.
        outcome = Outcome.UNKNOWN
    return Result(session.id, number, code, text, body, outcome)
