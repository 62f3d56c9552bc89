"""Passes the commands of a client's session stream on to a pipeline, at a proxy or at a follower.

The client keeps its own sessions and sequence numbers, so it can resume at any other server.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftd.shared import errors
from raftd.shared.session.commands import Finish, Results
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Result, Written
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.stream import ServedStream, ends_its_call

_NO_REGISTRATION: Final = errors.Error(
    errors.INVALID_ARGUMENT, "session 0 is only for commands that register a session"
)


class RelayedCommands:
    """The pending commands of one client's stream. `finish` gets all results, refusals included.
    `deadline_of` turns a command's `remaining_ms` into its deadline. `number` and `user` are as in
    `Pipeline.take`.

    Invariant: `_sessions` maps each session to its count of pending commands, and `commands` is the sum.
    """

    def __init__(
        self,
        stream: ServedStream,
        pipeline: Pipeline,
        finish: Finish,
        deadline_of: Callable[[int], float],
        *,
        number: int = 0,
        user: str = "",
    ) -> None:
        self.commands = 0
        self._stream = stream
        self._pipeline = pipeline
        self._finish = finish
        self._deadline_of = deadline_of
        self._number = number
        self._user = user
        self._sessions: dict[int, int] = {}
        self._registrations: set[int] = set()

    @property
    def in_flight(self) -> int:
        return self.commands + len(self._registrations)

    def start(self, batch: Batch) -> Sequence[int]:
        """Queue a batch, which is sent to the leader in one piece. Return the sequence numbers of the
        accepted commands."""
        # Session 0 carries the commands that register new sessions.
        if not batch.session:
            self._register(batch.commands)
            return ()
        session, first_outstanding, numbers, kinds, requests, remaining_ms = self._without_large(batch)
        size = sum(map(len, requests)) + COMMAND_BYTES_OVERHEAD * len(requests)
        if not requests or not self._pipeline.has_capacity(size, len(requests)):
            for number in numbers:
                self._refuse(session, number, errors.TOO_MANY_REQUESTS)
            return ()
        deadlines = {ms: self._deadline_of(ms) for ms in set(remaining_ms)}
        columns = numbers, kinds, requests, map(deadlines.__getitem__, remaining_ms)
        waiting = list(zip(*columns, strict=True))
        self._pipeline.take(session, first_outstanding, waiting, self._on_results, self._number, self._user)
        self._recount(session)
        return numbers

    def drop_all(self) -> None:
        """Withdraw what is pending, because the stream has ended."""
        for session in self._sessions:
            self._pipeline.withdraw_all(session, self._on_results)
        for number in self._registrations:
            self._pipeline.withdraw(0, number)

    def _without_large(self, batch: Batch) -> Batch:
        """Refuse the commands that are too large for the pipeline, and return the rest."""
        bytes_max = self._pipeline.limits.request_bytes_max
        if max(map(len, batch.requests), default=0) <= bytes_max:
            return batch
        fitting = []
        for command in batch.commands:
            if len(command.request) <= bytes_max:
                fitting.append(command)
            else:
                self._refuse(batch.session, command.sequence, errors.REQUEST_TOO_LARGE)
        return Batch.of(batch.session, batch.first_outstanding, fitting)

    def _register(self, commands: Sequence[Command]) -> None:
        for correlation, kind, _, remaining_ms in commands:
            if kind != Kind.REGISTER:
                self._refuse(0, correlation, _NO_REGISTRATION)
            elif not self._pipeline.has_capacity(COMMAND_BYTES_OVERHEAD):
                self._refuse(0, correlation, errors.TOO_MANY_REQUESTS)
            else:
                deadline, finish = self._deadline_of(remaining_ms), partial(self._on_registered, correlation)
                self._registrations.add(self._pipeline.register(deadline, finish, self._user))

    @ends_its_call
    def _on_registered(self, correlation: int, result: Result) -> None:
        """Pass on a registration's result. The pipeline has numbered the command itself, so put back the
        client's number, `correlation`."""
        self._registrations.discard(result.sequence)
        self._finish([result._replace(sequence=correlation)])

    @ends_its_call
    def _on_results(self, results: Results) -> None:
        self._recount(results.session if isinstance(results, Written) else results[0].session)
        self._finish(results)

    def _recount(self, session: int) -> None:
        waiting = self._pipeline.waiting_for(session, self._on_results)
        self.commands += waiting - self._sessions.pop(session, 0)
        if waiting:
            self._sessions[session] = waiting

    def _refuse(self, session: int, number: int, error: errors.Error) -> None:
        self._finish([Result(session, number, *error, outcome=Outcome.NOT_DONE)])
