"""The commands that wait for their results, grouped by session, as a synchronous state machine.

Commands come with the numbers that their session gave them. Each is sent again under its number, on one
stream after the other, until the server's result comes or its deadline passes.
`clientctl.session_stream.pending` calls this module.

Invariants:
- A command is in exactly one of its session's `unsent` and `sent`; or it has ended and is in neither.
- A session is in `_ready` if it has unsent commands, and in `_sessions` if it has any.
- A command has one result, unless it is withdrawn. The session's latest `finish` gets it.
- A failure is "not done" only if no sending of the command may have entered the log. A server's "not done" is
  about one sending, and says nothing about earlier ones (hazard 87).
- Sending a command again under its number is always safe: the replicated session executes a number once, and
  never one below a `first_outstanding` it has seen.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from operator import attrgetter, itemgetter
from typing import Final

from clientctl.config import COMMAND_BYTES_OVERHEAD, PipelineLimits
from clientctl.session_stream.deadlines import is_last_word, remaining_ms
from clientctl.session_stream.totals import ReplySummary, Totals
from raftd.shared import errors
from raftd.shared.session_stream.messages import Batch, Kind, Outcome, Result, Written

Waiting = tuple[int, int, bytes, float]
"""A command without a result: number, kind, serialized request, deadline (inf for none)."""
Results = Sequence[Result] | Written
"""Results one by one, or those of several puts as one `Written`."""
Finish = Callable[[Results], None]
"""Takes results of one session. An empty `Written` means that no more will come, because another `finish` has
replaced this one."""
Ended = tuple[Finish, Results]
"""Results to deliver once the state here is consistent again, because `Finish` may add commands at once."""

_DECIDED: Final = int(Outcome.DECIDED)
_SESSION: Final = attrgetter("session")
# The fields of `Waiting`.
_NUMBER: Final = itemgetter(0)
_DEADLINE: Final = itemgetter(3)

# Every node refuses a command with the same one of these codes, at any time. So when one node answers with
# it, no other node has executed the command.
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
    """A session that has pending commands. The dictionaries are by command number."""

    id: int
    finish: Finish
    stream_number: int
    first_outstanding: int = 0
    unsent: dict[int, Waiting] = field(default_factory=dict)
    sent: dict[int, Waiting] = field(default_factory=dict)
    # The count of earlier sendings that may have entered the log, for commands that have any.
    uncertain_sendings: dict[int, int] = field(default_factory=dict)


class PendingCommands:
    """The pending commands of all sessions. `sent` and `unsent` count them."""

    def __init__(self, limits: PipelineLimits, totals: Totals) -> None:
        self.sent = self.unsent = 0
        self._limits = limits
        self._totals = totals
        self._sessions: dict[int, _Session] = {}
        self._ready: OrderedDict[_Session, None] = OrderedDict()
        self._registering: dict[int, Callable[[Result], None]] = {}
        self._next_registration = 1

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
        commands: Iterable[Waiting],
        finish: Finish,
        stream_number: int = 0,
    ) -> None:
        """Add at least one command of one session. All results of the session go to `finish` from now on.

        A client that reconnects repeats its pending commands on a new stream, with a higher `stream_number`.
        Commands with a lower one are ignored, because the client no longer reads that stream.
        A number that is pending already is not sent twice for it; the later deadline counts. The session's
        `first_outstanding` never decreases.
        """
        session = self._sessions.get(session_id)
        if session is None:
            session = self._sessions[session_id] = _Session(session_id, finish, stream_number)
        if stream_number < session.stream_number:
            return
        if session.finish != finish:
            previous, session.finish, session.stream_number = session.finish, finish, stream_number
            previous(Written(session.id, (), 0))
        if first_outstanding > session.first_outstanding:
            session.first_outstanding = first_outstanding
        unsent, sent, totals = session.unsent, session.sent, self._totals
        new = {_NUMBER(command): command for command in commands}
        for waiting in (sent, unsent):
            for number in waiting.keys() & new.keys():
                _, kind, request, deadline = waiting[number]
                waiting[number] = (number, kind, request, max(deadline, _DEADLINE(new.pop(number))))
        if new:
            unsent.update(new)
            self._ready[session] = None
            self.unsent += len(new)
            totals.operations += len(new)
            totals.size += COMMAND_BYTES_OVERHEAD * len(new) + sum(
                [len(request) for _, _, request, _ in new.values()]
            )
            totals.nearest = min(totals.nearest, *map(_DEADLINE, new.values()))

    def resume(self, session_id: int, number: int, finish: Finish) -> None:
        """Note that a command may have entered the log before it is taken for the first time."""
        self._sessions[session_id] = _Session(session_id, finish, 0, uncertain_sendings={number: 1})

    def register(self, deadline: float, finish: Callable[[Result], None]) -> int:
        """Add a registration. Returns its number in session 0, for `withdraw`."""
        number = self._next_registration
        self._next_registration += 1
        self._registering[number] = finish
        self.take(0, 0, [(number, Kind.REGISTER, b"", deadline)], self._finish_registrations)
        return number

    def _finish_registrations(self, results: Results) -> None:
        for result in each_of(results):
            self._registering.pop(result.sequence)(result)

    def withdraw(self, session_id: int, number: int) -> None:
        """Forget a command whose caller has left. It is not sent, or not sent again."""
        session = self._sessions.get(session_id)
        if session is not None and (number in session.sent or number in session.unsent):
            self._remove(session, [number])

    def withdraw_all(self, session_id: int, finish: Finish) -> None:
        """Forget all commands of a session whose results would go to `finish`."""
        session = self._sessions.get(session_id)
        if session is not None and session.finish == finish:
            self._remove(session, [*session.sent, *session.unsent])

    # Sending

    def next_batches(self, now: float, used: int) -> tuple[list[Batch], int]:
        """Return unsent commands for the next message, one Batch per session, and the message's size.

        The commands count as sent from here on. `used` bytes of the message are taken already. Sessions take
        turns, so that none holds up the others.
        """
        batches: list[Batch] = []
        room = self._limits.message_operations_max
        while self._ready and room:
            session = next(iter(self._ready))
            batch, used = self._next_batch(session, now, used, room)
            count = len(batch.kinds)
            if not count and session.unsent:
                break
            room -= count
            batches += [batch] if session.id else [batch.between(place, place + 1) for place in range(count)]
            self._ready.pop(session)
            if session.unsent:
                self._ready[session] = None
                break
        return batches, used

    def _next_batch(self, session: _Session, now: float, used: int, room: int) -> tuple[Batch, int]:
        """Return up to `room` commands of one session that fit the message, and the message's size.

        An empty message gets at least one command, however large.
        """
        waiting = list(islice(session.unsent.values(), room))
        least = 0 if used else 1
        used += sum([len(request) for _, _, request, _ in waiting]) + COMMAND_BYTES_OVERHEAD * len(waiting)
        while used > self._limits.message_bytes_max and len(waiting) > least:
            _, _, left_out, _ = waiting.pop()
            used -= len(left_out) + COMMAND_BYTES_OVERHEAD
        numbers, kinds, requests, deadlines = zip(*waiting, strict=True) if waiting else [()] * 4
        left_ms = {deadline: remaining_ms(deadline, now) for deadline in set(deadlines)}
        if len(waiting) == len(session.unsent):
            session.sent.update(session.unsent)
            session.unsent.clear()
        else:
            for number in numbers:
                session.sent[number] = session.unsent.pop(number)
        self.sent += len(waiting)
        self.unsent -= len(waiting)
        remaining = tuple(map(left_ms.__getitem__, deadlines))
        return Batch(session.id, session.first_outstanding, numbers, bytes(kinds), requests, remaining), used

    # Answers

    def receive(
        self, results: Sequence[Result], written: Sequence[Written], now: float, summary: ReplySummary
    ) -> list[Ended]:
        """Take results from the present stream. Results of commands that were not sent on it are ignored."""
        deliveries: list[Ended] = []
        others: list[Result] = []
        for puts in written:
            session = self._sessions.get(puts.session)
            numbers = set(puts.sequences)
            if session is not None and session.sent.keys() >= numbers and len(numbers) == len(puts.sequences):
                self._remove(session, puts.sequences)
                summary.served = True
                deliveries.append((session.finish, puts))
            else:
                others += puts.results()
        for session_id, its_results in groupby(chain(results, others), _SESSION):
            session = self._sessions.get(session_id)
            if session is not None and (ended := self._receive(session, its_results, now, summary)):
                deliveries.append((session.finish, ended))
        return deliveries

    def _receive(
        self, session: _Session, results: Iterable[Result], now: float, summary: ReplySummary
    ) -> list[Result]:
        """Return the results that end a command. The other commands are sent again."""
        ended: list[Result] = []
        again: dict[int, Waiting] = {}
        for result in results:
            _, number, code, text, _, outcome = result
            command = session.sent.pop(number, None)
            if command is None:
                continue
            _, _, request, _ = command
            if outcome == _DECIDED:
                summary.served = True
            elif (final := _final_result(session, command, result, now)) is None:
                summary.send_again(text, is_unavailable=code == errors.UNAVAILABLE)
                again[number] = command
                continue
            else:
                summary.unavailable |= final.code == errors.UNAVAILABLE
                summary.served |= final.code != errors.UNAVAILABLE
                result = final
            self._totals.size -= len(request) + COMMAND_BYTES_OVERHEAD
            ended.append(result)
        self._totals.operations -= len(ended)
        self.sent -= len(ended) + len(again)
        if again:
            self.unsent += len(again)
            session.unsent = again | session.unsent
            self._ready[session] = None
        for _, number, _, _, _, _ in ended if session.uncertain_sendings else ():
            session.uncertain_sendings.pop(number, None)
        self._forget(session)
        return ended

    # Ends

    def stream_ended(self, *, unprocessed: bool) -> None:
        """Keep the unanswered commands for the next stream, in order.

        `unprocessed`: it is certain that the server has not read them.
        """
        for session in self._sessions.values():
            if session.sent:
                for number in () if unprocessed else session.sent:
                    session.uncertain_sendings[number] = session.uncertain_sendings.get(number, 0) + 1
                session.unsent, session.sent = session.sent | session.unsent, {}
                self._ready[session] = None
        self.unsent, self.sent = self.unsent + self.sent, 0

    def expire(self, now: float) -> list[Ended]:
        """End the commands past their deadlines: as not done if never sent, else as unknown.

        A command with unknown outcome cannot run late for ever: its session's `first_outstanding` passes its
        number (see `Numbering`), and no server executes it after a command sent with that.
        """
        due: list[tuple[_Session, list[int]]] = []
        for session in self._sessions.values():
            waiting = [*session.sent.values(), *session.unsent.values()]
            numbers = [number for number, _, _, deadline in waiting if deadline <= now]
            if numbers:
                due.append((session, numbers))
            if len(numbers) < len(waiting):
                nearest = min(deadline for _, _, _, deadline in waiting if deadline > now)
                self._totals.nearest = min(self._totals.nearest, nearest)
        return [self._end(session, numbers, *errors.TIMEOUT) for session, numbers in due]

    def end_all(self, code: int, text: str) -> list[Ended]:
        """End all commands with `code` and `text`, as not done or unknown."""
        return [
            self._end(session, [*session.sent, *session.unsent], code, text)
            for session in list(self._sessions.values())
        ]

    def _end(self, session: _Session, numbers: Sequence[int], code: int, text: str) -> Ended:
        results = []
        for number in numbers:
            is_uncertain = number in session.sent or number in session.uncertain_sendings
            outcome = Outcome.UNKNOWN if is_uncertain else Outcome.NOT_DONE
            results.append(Result(session.id, number, code, text, outcome=outcome))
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
            session.uncertain_sendings.pop(number, None)
        self._totals.operations -= len(numbers)
        self._forget(session)

    def _forget(self, session: _Session) -> None:
        """Remove the session if it has no pending commands."""
        if not session.unsent:
            self._ready.pop(session, None)
            if not session.sent:
                del self._sessions[session.id]


def each_of(results: Results) -> Sequence[Result]:
    """Return the results one by one."""
    return results.results() if isinstance(results, Written) else results


def _final_result(session: _Session, command: Waiting, result: Result, now: float) -> Result | None:
    """Return the result that the caller of an undecided command gets, or None to send the command again."""
    _, number, code, text, body, outcome = result
    uncertain_sendings = session.uncertain_sendings.get(number, 0)
    if outcome == Outcome.UNKNOWN and code == errors.UNAVAILABLE:
        # The number makes it safe to send the command again, and the next answer may be certain.
        session.uncertain_sendings[number] = uncertain_sendings + 1
        return None
    if outcome == Outcome.NOT_DONE:
        if uncertain_sendings and code not in _REFUSED_EVERYWHERE:
            return None
        # A registration (session 0) is shared by several callers, so it has no last moment.
        if code == errors.UNAVAILABLE and not (session.id and is_last_word(_DEADLINE(command), now)):
            return None
    if outcome == Outcome.SESSION_EXPIRED and uncertain_sendings:
        # An earlier sending may have run before the session expired.
        outcome = Outcome.UNKNOWN
    return Result(session.id, number, code, text, body, outcome)
