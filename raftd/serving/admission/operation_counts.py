"""Counts and times the operations of a session stream as if each were a gRPC call of its method.

An operation counts when it is answered, or when its deadline passes without an answer. One that is left
unanswered earlier, because the stream ends or the client is sent to the leader, does not count here: the
client repeats it elsewhere, and that server counts it. Nor does an UNAVAILABLE that the client will retry.
"""

from collections.abc import Sequence
from itertools import groupby, repeat
from operator import itemgetter
from typing import Final

from raftd.serving.transport.call_counters import MethodCalls, Traffic
from raftd.serving.usage.operations import OF_KIND
from raftd.shared.errors import DEADLINE_EXCEEDED, OK, UNAVAILABLE
from raftd.shared.histogram import Histogram
from raftd.shared.limits import DEADLINE_MARGIN_S
from raftd.shared.metadata import PROXY_METADATA
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.deadlines import is_too_late_to_retry
from raftd.shared.session.messages import Batch, Kind, Outcome, Read, ReadResult, Result, Written
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.shared.transport.method import Method, path_of

UNANSWERED_S_MAX: Final = 600.0
"""An operation without a deadline, or with a later one, counts as timed out after this long."""
READS: Final = -1
"""The session id under which reads are tracked, since they belong to no session."""

_METHODS: Final = {
    method.name: Method.unary(path_of(method))
    for service in ("KV", "Lease")
    for method in rpc_pb2.DESCRIPTOR.services_by_name[service].methods
}
_METHOD_OF_KIND: Final[dict[int, Method]] = {
    **{kind: _METHODS[name] for kind, name in OF_KIND.items()},
    # If this fails, the write that needed the session is never sent, so nothing else would show its failure.
    Kind.REGISTER: Method.unary("/raftd.session.Session/Register"),
}
# These take a field of a whole batch in C, which is much faster than a loop.
_IS_TXN: Final = itemgetter(Read._fields.index("txn"))
_REMAINING_MS: Final = itemgetter(Read._fields.index("remaining_ms"))
_ID: Final = itemgetter(ReadResult._fields.index("id"))
_CODE: Final = itemgetter(ReadResult._fields.index("code"))
_DEFINITE: Final = int(Outcome.DEFINITE)
_UNKNOWN: Final = int(Outcome.UNKNOWN)
_SESSION_EXPIRED: Final = int(Outcome.SESSION_EXPIRED)


def durations_by_method(traffic: Traffic) -> dict[str, Histogram]:
    """Return the histogram of each timed method. A read-only transaction belongs with the reads instead."""
    writes = dict.fromkeys(("Put", "DeleteRange", "Txn"), traffic.write_durations)
    return {"Range": traffic.read_durations, **writes}


class _Group:
    """The operations of one method that arrived in one batch. They share the batch's latest deadline."""

    def __init__(self, calls: MethodCalls, durations: Histogram | None, now: float, timeout_s: float) -> None:
        self.calls = calls
        self.durations = durations
        self.arrived_at = now
        self.deadline = now + timeout_s
        self.has_timeout = timeout_s < UNANSWERED_S_MAX
        self.timeout_code = DEADLINE_EXCEEDED
        """The code with which its operations count if the deadline passes."""

    def on_answered(self, code: int, count: int, now: float) -> None:
        if code == OK and self.durations is not None:
            self.durations.observe(now - self.arrived_at, count)
        # Whatever a late answer says, its caller has had a timeout.
        self.calls.add(self.timeout_code if now > self.deadline else code, count)


class OperationCounts:
    """The unanswered operations of the session stream `call`. Operations from a proxy are timed but not
    counted, because the proxy has counted them. The counters are updated once for each run of equal results,
    not for each operation."""

    def __init__(self, traffic: Traffic, call: Call) -> None:
        self._traffic = traffic
        self._durations_of = durations_by_method(traffic)
        self._is_counted = PROXY_METADATA not in call.metadata
        self._uncounted_calls = MethodCalls()
        self._pending: dict[int, dict[int, _Group]] = {}
        """By session and number, so an operation that is sent again while it is pending counts once."""
        for method in _METHOD_OF_KIND.values():
            self._calls_of(method)  # Prometheus misses a rise of a counter that it has not seen at 0

    def on_commands(self, batch: Batch) -> None:
        kinds = batch.kinds
        timeout_s = _timeout_s(batch.remaining_ms)
        if kinds.count(kinds[:1]) == len(kinds):  # all are of one kind
            self._add(
                batch.session, dict.fromkeys(batch.sequences, self._group_for_commands(kinds[0], timeout_s))
            )
        else:
            groups = {kind: self._group_for_commands(kind, timeout_s) for kind in set(kinds)}
            self._add(
                batch.session, dict(zip(batch.sequences, [groups[kind] for kind in kinds], strict=True))
            )

    def on_reads(self, reads: Sequence[Read], ids: Sequence[int]) -> None:
        timeout_s = _timeout_s(list(map(_REMAINING_MS, reads)))
        group_by_id = dict.fromkeys(ids, self._group_for_reads("Range", timeout_s))
        if any(map(_IS_TXN, reads)):
            transactions = [read.id for read in reads if read.txn]
            group_by_id.update(dict.fromkeys(transactions, self._group_for_reads("Txn", timeout_s)))
        self._add(READS, group_by_id)

    def on_written(self, written: Written) -> None:
        self._on_answered(written.session, written.sequences, OK)

    def on_results(self, results: Sequence[Result]) -> None:
        succeeded: dict[int, list[int]] = {}
        for session, sequence, code, _, _, outcome in results:
            if code == OK and outcome == _DEFINITE:
                if session not in succeeded:
                    succeeded[session] = []
                succeeded[session].append(sequence)
            elif outcome == _SESSION_EXPIRED:  # the client repeats the command in a new session
                self._forget(session, sequence)
            else:
                self._on_failed(session, sequence, code or UNAVAILABLE, outcome == _UNKNOWN or not session)
        for session, sequences in succeeded.items():
            self._on_answered(session, sequences, OK)

    def on_read_results(self, results: Sequence[ReadResult]) -> None:
        if not any(map(_CODE, results)):
            self._on_answered(READS, list(map(_ID, results)), OK)
            return
        for result in results:
            if result.code == OK:
                self._on_answered(READS, (result.id,), OK)
            else:
                self._on_failed(READS, result.id, result.code, is_retried_to_the_end=False)

    def expire(self) -> None:
        """Count the operations whose deadlines have passed. Their results will be ignored."""
        for session in list(self._pending):
            self._expire(session, current_time())

    def abandon(self, session: int) -> None:
        """Forget a session's operations, which will get no results on this stream."""
        # A client's deadline passes a little earlier than the one computed here, and it may leave right then.
        self._expire(session, current_time() + DEADLINE_MARGIN_S)
        self._pending.pop(session, None)

    def abandon_commands(self) -> None:
        for session in list(self._pending):
            if session != READS:
                self.abandon(session)

    def _group_for_commands(self, kind: int, timeout_s: float) -> _Group:
        calls = self._calls_of(_METHOD_OF_KIND.get(kind))
        return _Group(calls, self._durations_of.get(OF_KIND.get(kind, "")), current_time(), timeout_s)

    def _group_for_reads(self, name: str, timeout_s: float) -> _Group:
        return _Group(self._calls_of(_METHODS[name]), self._traffic.read_durations, current_time(), timeout_s)

    def _calls_of(self, method: Method | None) -> MethodCalls:
        return (
            self._traffic.calls_of(method)
            if method is not None and self._is_counted
            else self._uncounted_calls
        )

    def _add(self, session: int, group_by_number: dict[int, _Group]) -> None:
        if session in self._pending:
            self._pending[session].update(group_by_number)
        else:
            self._pending[session] = group_by_number

    def _on_failed(self, session: int, number: int, code: int, is_retried_to_the_end: bool) -> None:
        """Count a failure, unless the client will send the operation again under the same number.

        It retries after UNAVAILABLE until shortly before the deadline. A registration, and a write whose
        outcome is unknown, are retried right up to the deadline. Without a timeout, the retries last as long
        as the outage, so each attempt counts, or the outage would not show.
        """
        group = self._pending.get(session, {}).get(number)
        if group is None:
            return
        has_time_left = is_retried_to_the_end or not is_too_late_to_retry(group.deadline, current_time())
        if code == UNAVAILABLE and group.has_timeout and has_time_left:
            group.timeout_code = UNAVAILABLE
        else:
            self._on_answered(session, (number,), code)

    def _on_answered(self, session: int, numbers: Sequence[int], code: int) -> None:
        pending = self._pending.get(session)
        if pending is None:
            return
        now = current_time()
        for group, run in groupby(map(pending.pop, numbers, repeat(None))):
            if group is not None:
                group.on_answered(code, len(list(run)), now)
        if not pending:
            del self._pending[session]

    def _expire(self, session: int, now: float) -> None:
        for number, group in list(self._pending.get(session, {}).items()):
            if now > group.deadline:
                group.calls.add(group.timeout_code, 1)
                self._forget(session, number)

    def _forget(self, session: int, number: int) -> None:
        if (pending := self._pending.get(session)) is not None:
            pending.pop(number, None)
            if not pending:
                del self._pending[session]


def _timeout_s(remaining_ms: Sequence[int]) -> float:
    """Return the longest timeout of a batch, in which 0 stands for none."""
    return min(max(remaining_ms) / 1000, UNANSWERED_S_MAX) if all(remaining_ms) else UNANSWERED_S_MAX
