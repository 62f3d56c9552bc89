"""Client sessions: deduplication of retried commands (thesis §6.3).

A client registers a *session* and numbers its commands. A retry carries the same number, so a command may
appear in the log several times. It is executed the first time; after that its stored result is returned.
Each batch carries the client's *first outstanding* number, which acknowledges all lower ones:

    number    ... 6 | 7      8        9     | 10 ...
                    ^ first outstanding       highest = 9
    state     acked | stored missing  stored| new
    retry     error | result execute  result| execute

The tables:

    sessions      id (8 bytes)               -> (first outstanding, last used ms, stored bytes, highest,
                                                ((number, bytes), ...)), and the user if there is one
    session_ages  last used ms (8) + id (8)  -> (): the expiry index
    results       id (8) + number (8)        -> (result or (numbers, first revision), ...)

A row of `results` holds the results of one entry, keyed by their highest number, and is deleted when that
number is acknowledged. Consecutive plain puts are stored as their numbers and the first revision. The
session's row lists its `results` rows with their sizes.

Invariants:
- Every executed number from the first outstanding one on has its result in exactly one row.
- No row's highest number is below the first outstanding one.
- `session_ages` has one row for each row of `sessions`.
- A session id derives from the index of the entry that registered it, so it is never reused.
- Expiry uses cluster time (`State.cluster_time_ms`), never a node's clock.
"""

from bisect import insort
from collections.abc import Sequence
from typing import Any, Final

from raftd.kv.limits import Limits
from raftd.kv.schema.log_entry import GroupResults, Outcome, Result, ResultFields, Written
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import Transaction
from raftd.shared.errors import TOO_MANY_REQUESTS, UNKNOWN
from raftd.shared.pb import rpc_pb2
from raftd.shared.reasons import Reason

SESSIONS: Final = "sessions"
SESSION_AGES: Final = "session_ages"
RESULTS: Final = "results"

SESSION_UNKNOWN_TEXT: Final = "raftd: the session is not known or has expired"
ACKNOWLEDGED_TEXT: Final = "raftd: the command has been acknowledged already"
REPLY_GONE_TEXT: Final = "raftd: applied at revision {revision}, reply gone"
_WRITTEN_FIELDS: Final = 2
"""In a row of `results`, a run of plain puts has this many fields: its numbers and the first revision."""


def _as_8_bytes(number: int) -> bytes:
    return number.to_bytes(8, "big")


class Session:
    """One session while an entry is applied. The constructor takes the fields of its row in `sessions`."""

    __slots__ = (
        "earlier_results",
        "first_outstanding",
        "fresh_results",
        "highest",
        "id",
        "kept_bytes",
        "last_used_ms",
        "put_runs",
        "rows",
        "user",
    )

    def __init__(
        self,
        id: int,
        first_outstanding: int,
        last_used_ms: int,
        kept_bytes: int = 0,
        highest: int = -1,
        rows: tuple[tuple[int, int], ...] = (),
        user: str = "",
    ) -> None:
        self.id = id
        self.first_outstanding = first_outstanding
        self.last_used_ms = last_used_ms
        self.kept_bytes = kept_bytes
        self.highest = highest
        """The highest number that has been executed or acknowledged; -1 if there is none."""
        self.rows = list(rows)
        """The key and the size of each of the session's rows in `results`, in ascending order."""
        self.user = user
        """The user who registered the session. No other user gets its results."""
        self.fresh_results: dict[int, ResultFields] = {}
        """Results from the current entry, by number."""
        self.put_runs: list[Written] = []
        """Results of runs of plain puts in the current entry, in ascending order of numbers."""
        self.earlier_results: dict[int, ResultFields] | None = None
        """Results from earlier entries and from `put_runs`, loaded on the first retry."""


class SessionTable:
    """The sessions while an entry is applied; `save` writes them back."""

    def __init__(self, transaction: Transaction, state: State, limits: Limits) -> None:
        self._transaction = transaction
        self._state = state
        self._limits = limits
        self._loaded: dict[int, Session | None] = {}

    def register(self, session_id: int, user: str = "") -> None:
        """Create a session. At the limit, evict the one that has been idle longest."""
        state = self._state
        while state.session_count >= self._limits.max_sessions:
            age_key, _ = next(iter(self._transaction.scan(SESSION_AGES, b"", None)))
            self._remove(int.from_bytes(age_key[8:], "big"))
        session = self._loaded[session_id] = Session(session_id, 0, state.cluster_time_ms, user=user)
        self._transaction.insert(SESSION_AGES, _age_key(session), ())
        state.session_count += 1

    def use(self, session_id: int) -> Session | None:
        """Return a session and reset its idle time; None if it does not exist."""
        if session_id in self._loaded:
            session = self._loaded[session_id]
        else:
            session = self._loaded[session_id] = self._load(session_id)
        now_ms = self._state.cluster_time_ms
        if session is not None and now_ms - session.last_used_ms >= self._limits.session_touch_ms:
            self._transaction.delete(SESSION_AGES, _age_key(session))
            session.last_used_ms = now_ms
            self._transaction.insert(SESSION_AGES, _age_key(session), ())
        return session

    def stored_result(self, session: Session, sequence: int) -> ResultFields | None:
        """Return the result for a number that must not be executed, or None if it is to be executed now."""
        window_end = session.first_outstanding + self._limits.session_window_commands
        if session.highest < sequence < window_end:
            return None
        if sequence < session.first_outstanding:
            return Result(session.id, sequence, UNKNOWN, ACKNOWLEDGED_TEXT, b"", Outcome.UNKNOWN)
        if sequence >= window_end:
            # This refusal is not recorded, so a retry may still be executed: the outcome is unknown.
            return Result(session.id, sequence, *TOO_MANY_REQUESTS, b"", Outcome.UNKNOWN)
        if session.earlier_results is None:
            session.earlier_results = self._stored_results(session) | _by_number(session.put_runs)
        stored = session.fresh_results.get(sequence) or session.earlier_results.get(sequence)
        return None if stored is None else _with_reason(stored)

    def record(self, session: Session, result: ResultFields) -> None:
        """Store the result of a command that was just executed, without its body if that is too large."""
        _, sequence, _, _, body, _ = result
        limits = self._limits
        body_bytes = len(body)
        if (
            body_bytes > limits.max_kept_result_bytes
            or session.kept_bytes + body_bytes > limits.max_kept_session_bytes
        ):
            result = _without_body(result)
        else:
            session.kept_bytes += body_bytes
        session.fresh_results[sequence] = result
        if sequence > session.highest:
            session.highest = sequence

    def are_new(self, session: Session, numbers: Sequence[int]) -> bool:
        """Return True if none of these numbers is a retry or outside the window."""
        return are_new(numbers, session.first_outstanding, session.highest, self._limits)

    def record_all(self, session: Session, results: GroupResults) -> None:
        """Store the results of a write set."""
        if not isinstance(results, Written):
            for result in results:
                self.record(session, result)
            return
        session.put_runs.append(results)
        if session.earlier_results is not None:
            session.earlier_results |= _by_number([results])
        session.highest = max(results.sequences)

    def acknowledge(self, session: Session, first_outstanding: int) -> None:
        """Drop the results below `first_outstanding`, which the client has received. The number never
        decreases."""
        if first_outstanding <= session.first_outstanding:
            return
        session.first_outstanding = first_outstanding
        session.highest = max(session.highest, first_outstanding - 1)
        rows = session.rows
        while rows and rows[0][0] < first_outstanding:
            number, body_bytes = rows.pop(0)
            self._transaction.delete(RESULTS, _as_8_bytes(session.id) + _as_8_bytes(number))
            session.kept_bytes -= body_bytes
        for number in [number for number in session.fresh_results if number < first_outstanding]:
            _, _, _, _, body, _ = session.fresh_results.pop(number)
            session.kept_bytes -= len(body)
        while session.put_runs and max(session.put_runs[0].sequences) < first_outstanding:
            del session.put_runs[0]

    def close(self, session: Session) -> None:
        self._remove(session.id)

    def expire(self) -> None:
        """Remove a bounded number of idle sessions; the next entry continues."""
        state, limits = self._state, self._limits
        now_ms = state.cluster_time_ms
        if now_ms < state.next_expiry_ms:
            return
        state.next_expiry_ms = now_ms + limits.session_idle_ms
        expired_ids: list[int] = []
        for age_key, _ in self._transaction.scan(SESSION_AGES, b"", None):
            expires_ms = int.from_bytes(age_key[:8], "big") + limits.session_idle_ms
            if expires_ms > now_ms or len(expired_ids) == limits.max_expired_per_entry:
                state.next_expiry_ms = expires_ms
                break
            expired_ids.append(int.from_bytes(age_key[8:], "big"))
        for session_id in expired_ids:
            self._remove(session_id)

    def save(self) -> None:
        """Write back the sessions that the entry has used."""
        for session in self._loaded.values():
            if session is None:
                continue
            key = _as_8_bytes(session.id)
            if session.fresh_results or session.put_runs:
                highest = max([*session.fresh_results, *(max(run.sequences) for run in session.put_runs)])
                results = tuple(session.fresh_results.values())
                runs = tuple((run.sequences, run.first_revision) for run in session.put_runs)
                self._transaction.insert(RESULTS, key + _as_8_bytes(highest), results + runs)
                insort(session.rows, (highest, sum(len(body) for _, _, _, _, body, _ in results)))
            row = (
                session.first_outstanding,
                session.last_used_ms,
                session.kept_bytes,
                session.highest,
                tuple(session.rows),
            )
            self._transaction.put(SESSIONS, key, (*row, session.user) if session.user else row)
        self._loaded.clear()

    def _load(self, session_id: int) -> Session | None:
        row = self._transaction.get(SESSIONS, _as_8_bytes(session_id))
        return None if row is None else Session(session_id, *row)

    def _stored_results(self, session: Session) -> dict[int, ResultFields]:
        """Return all stored results of a session, by number."""
        results = {}
        for number, _ in session.rows:
            row = self._transaction.get(RESULTS, _as_8_bytes(session.id) + _as_8_bytes(number))
            results.update(results_in(session.id, row))
        return results

    def _remove(self, session_id: int) -> None:
        session = self._loaded.get(session_id) or self._load(session_id)
        assert session is not None, session_id
        for number, _ in session.rows:
            self._transaction.delete(RESULTS, _as_8_bytes(session_id) + _as_8_bytes(number))
        self._transaction.delete(SESSIONS, _as_8_bytes(session_id))
        self._transaction.delete(SESSION_AGES, _age_key(session))
        self._loaded[session_id] = None
        self._state.session_count -= 1


def are_new(numbers: Sequence[int], first_outstanding: int, highest: int, limits: Limits) -> bool:
    """Return True if the numbers are distinct, above `highest` and within the session's window."""
    window_end = first_outstanding + limits.session_window_commands
    return highest < min(numbers) and max(numbers) < window_end and len(set(numbers)) == len(numbers)


def results_in(session: int, row: Sequence[Any]) -> dict[int, ResultFields]:
    """Return the results in a row of `results`, by number."""
    results = [Result(*fields) for fields in row if len(fields) == len(Result._fields)]
    written = [Written(session, *fields) for fields in row if len(fields) == _WRITTEN_FIELDS]
    return {result.sequence: result for result in results} | _by_number(written)


def _by_number(written: Sequence[Written]) -> dict[int, ResultFields]:
    return {result.sequence: result for run in written for result in run.results()}


def _age_key(session: Session) -> bytes:
    return _as_8_bytes(session.last_used_ms) + _as_8_bytes(session.id)


def _with_reason(stored: ResultFields) -> ResultFields:
    """If a stored result's body was dropped, add the reason REPLY_LOST. Only such results are stored with an
    unknown outcome. The reason itself is not stored, because members of all releases must have equal
    tables."""
    session, sequence, code, text, _, outcome = stored
    if outcome != Outcome.UNKNOWN:
        return stored
    return Result(session, sequence, code, text, Reason.REPLY_LOST.value.encode(), outcome)


def _without_body(result: ResultFields) -> ResultFields:
    session, sequence, _, _, body, _ = result
    # The header is field 1 of every write's reply, so any reply type can parse it.
    text = REPLY_GONE_TEXT.format(revision=rpc_pb2.CompactionResponse.FromString(body).header.revision)
    return Result(session, sequence, UNKNOWN, text, b"", Outcome.UNKNOWN)
