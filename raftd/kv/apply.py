"""Applies one log entry: writes the leader's write sets, then executes the remaining commands in order.

Every command gets a `Result`. An invalid request gets etcd's code and text, and changes nothing.

A bug that a command triggers becomes a `Result` too. Every node executes the same command, so crashing would
bring down all nodes, and do so again at each restart. Instead that one command is rolled back and the rest of
the entry is applied. All nodes reach the same result as long as they run the same release.
"""

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import repeat
from typing import Final

from google.protobuf.message import DecodeError

from raftd.core.messages import Entry
from raftd.kv.auth.authorization import Authorizer
from raftd.kv.auth.commands import apply_change
from raftd.kv.auth.policy import POLICY_VERSION, Policy
from raftd.kv.auth.token_renewals import renew
from raftd.kv.evaluate.on_apply import apply_txn, apply_write
from raftd.kv.evaluate.operations import delete_of, put_of
from raftd.kv.limits import Limits
from raftd.kv.mvcc.compaction import begin_compaction, step_compaction
from raftd.kv.mvcc.pruning import enable_pruning
from raftd.kv.mvcc.store import MvccStore
from raftd.kv.requests.lessor import Lessor
from raftd.kv.requests.validation import check_delete_request, check_lease_grant, check_put_request, check_txn
from raftd.kv.schema.lease_rows import LeaseChange
from raftd.kv.schema.log_entry import (
    Divergence,
    Group,
    GroupResults,
    Kind,
    Outcome,
    Payload,
    Result,
    ResultFields,
    WriteSet,
)
from raftd.kv.schema.metadata import POLICY_KEY, STATE, State
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.undo_log import UndoableTransaction
from raftd.kv.schema.write_batch import WriteBatch, results_of
from raftd.kv.sessions import SESSION_UNKNOWN_TEXT, SessionTable
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.errors import (
    COMPACTED,
    FAILED_PRECONDITION,
    FUTURE_REVISION,
    INVALID_ARGUMENT,
    OK,
    RESOURCE_EXHAUSTED,
    UNKNOWN,
    Status,
)
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.fast_codec import header_only

WRONG_SESSION_TEXT: Final = "raftd: REGISTER needs session 0, and CLOSE a session"
MALFORMED_REQUEST_TEXT: Final = "raftd: the request is not a protobuf message of its kind"
INTERNAL_ERROR_TEXT: Final = "raftd: nothing was changed, because of an unexpected error; see the nodes' logs"
_COMMAND_NUMBER_BITS: Final = 16
"""The low bits of a command's position in the log, which hold its number within its entry."""

BUGS: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RecursionError,
    TypeError,
    ValueError,
)
"""Errors that depend only on the command and the tables, and so occur on every node. Memory and disk errors
are local to one node: they propagate, and stop it."""


class EntryApplier:
    """Applies one entry, or a batch of entries that have only write sets. Call `run` once, then save
    `state`."""

    def __init__(
        self, transaction: Transaction, state: State, policy: Policy, limits: Limits, entry: Entry
    ) -> None:
        self._transaction = UndoableTransaction(transaction)
        self._state = state
        self._limits = limits
        self._entry = entry
        self._store = MvccStore(self._transaction, state)
        self._sessions = SessionTable(transaction, state, limits)
        self._lessor = Lessor(self._transaction, state, self._store, limits)
        self.bugs: list[str] = []
        """Tracebacks of commands that hit a bug."""
        self.highest_numbers: list[int] = []
        """See `Applied.highest_numbers`."""
        self.renewed_tokens: list[bytes] = []
        self.removed_bytes: int | None = None
        """See `Applied.removed_bytes`."""
        self._executed_count = 0
        """The number of commands executed so far."""
        self.divergence: Divergence | None = None
        self.policy = policy
        self._user = ""
        """The user who sent the current group."""
        self._batch = WriteBatch()
        """Write sets that are not written yet. Writing them in a batch costs a third of writing them one by
        one."""

    @property
    def lease_changes(self) -> Sequence[LeaseChange]:
        return self._lessor.changes

    @property
    def new_versions(self) -> Sequence[Mapping[bytes, bytes]] | None:
        return self._store.new_versions

    @property
    def deleted(self) -> tuple[bytes, bytes | None] | None:
        """The key range of the entry's lazy deletion, if it has one."""
        return self._store.deleted

    def run(self, payloads: Sequence[Payload]) -> list[GroupResults]:
        """Apply the payloads and return the results of each group. Within a payload, the write sets' results
        come first.

        A divergence does not stop the entry, and is only reported at the end, because the deletion of a key
        that this member lacks is noticed only when the batch is written.
        """
        results: list[GroupResults] = []
        for payload in payloads:
            assert len(payloads) == 1 or not payload.groups, "commands depend on their entry's index"
            results += self._apply_payload(payload)
        self._write_batch()
        if self._store.missed_deletes and self.divergence is None:
            self.divergence = Divergence("the leader deleted keys that this member lacks", is_ahead=False)
        return results

    def _apply_payload(self, payload: Payload) -> list[GroupResults]:
        """Apply one entry's payload. Sessions are expired and saved for each entry rather than for each
        batch, because members batch entries differently and their tables must still be equal."""
        self._state.cluster_time_ms = max(self._state.cluster_time_ms, payload.cluster_time_ms)
        self._sessions.expire()
        revision = self._state.revision + self._batch.revisions
        if payload.write_sets and payload.revision != revision:
            reason = f"the leader was at revision {payload.revision}, this member at {revision}"
            self.divergence = Divergence(reason, is_ahead=revision > payload.revision)
        results = [self._apply_write_set(write_set) for write_set in payload.write_sets]
        for group, user in zip(payload.groups, payload.users or repeat(""), strict=False):
            self._user = user
            results.append(
                self._apply_in_session(group) if group.session else self._apply_without_session(group)
            )
        self._sessions.save()
        return results

    def _apply_write_set(self, write_set: WriteSet) -> GroupResults:
        """Queue a write set for writing, and store its results in its session."""
        results = results_of(write_set, self._batch.add(write_set, self._state.revision))
        session = self._sessions.use(write_set.session) if write_set.session else None
        if session is not None:
            self._sessions.acknowledge(session, write_set.first_outstanding)
            self._sessions.record_all(session, results)
        self._executed_count += len(write_set.sequences)
        return results

    @property
    def _position(self) -> int:
        """The current command's position in the log: unique and increasing."""
        return self._entry.index << _COMMAND_NUMBER_BITS | self._executed_count

    def _apply_without_session(self, group: Group) -> list[ResultFields]:
        results = []
        self.highest_numbers.append(-1)
        for sequence, kind, key, request in _commands_of(group):
            if kind == _REGISTER:
                results.append(self._register(sequence))
            else:
                results.append(self._execute(0, sequence, kind, key, request))
            self._executed_count += 1
        return results

    def _register(self, sequence: int) -> ResultFields:
        if self.policy.enabled:
            try:
                Authorizer(self.policy, self._user, None).check_signed_in()
            except Status as refused:
                return Result(0, sequence, refused.code, refused.text)
        session_id = self._position
        self._sessions.register(session_id, self.policy.owner_of(self._user))
        body = session_pb2.Registered(session=session_id).SerializeToString()
        return Result(0, sequence, OK, "", body, Outcome.DEFINITE)

    def _apply_in_session(self, group: Group) -> GroupResults:
        sessions = self._sessions
        session_id = group.session
        session = sessions.use(session_id)
        if session is not None and self.policy.enabled and session.user != self.policy.owner_of(self._user):
            session = None  # otherwise one user could retrieve another's results
        if session is not None:
            sessions.acknowledge(session, group.first_outstanding)
            has_only_plain_puts = bool(group.keys) and all(group.keys) and not self.policy.enabled
            if has_only_plain_puts and sessions.are_new(session, group.sequences):
                # A group of only new, plain puts is stored as one result. Every release must do so, or
                # members that apply the same log would have different tables.
                puts = WriteSet(session_id, 0, group.sequences, group.keys, group.requests)
                written = self._apply_write_set(puts)
                self.highest_numbers.append(session.highest)
                return written
        results: list[ResultFields] = []
        for sequence, kind, key, request in _commands_of(group):
            if session is None:
                result = _expired_result(session_id, sequence)
            elif kind == _CLOSE:
                sessions.close(session)
                session = None
                result = Result(session_id, sequence)
            else:
                stored_result = sessions.stored_result(session, sequence)
                if stored_result is None:
                    result = self._execute(session_id, sequence, kind, key, request)
                    sessions.record(session, result)
                else:
                    result = stored_result
            results.append(result)
            self._executed_count += 1
        self.highest_numbers.append(-1 if session is None else session.highest)
        return results

    def _write_batch(self) -> None:
        """Write the pending batch. Must precede any other access to the store."""
        if self._batch.keys:
            self._store.write_batch(self._batch)
            self._batch = WriteBatch()

    def _execute(self, session: int, sequence: int, kind: int, key: bytes, request: bytes) -> ResultFields:
        """Execute one command, and return its result. It takes effect entirely or not at all.

        A refusal needs no undoing, because every command makes all its checks before its first write. A bug
        can occur halfway, so everything that a command may change is saved first. Every node hits the same
        bug at the same command; if the bug stopped the nodes, the cluster could never get past this entry. So
        the command is undone, and its result is an error.
        """
        if not key:
            self._write_batch()
        saved_state, saved_policy = self._state.fields(), self.policy
        lease_change_count = len(self._lessor.changes)
        self._transaction.begin()
        try:
            try:
                if self.policy.enabled:
                    Authorizer(self.policy, self._user, self._store).check_command(kind, key, request)
                if key:  # a plain put is its own write set
                    put = WriteSet(session, 0, (sequence,), (key,), (request,))
                    body = header_only(self._batch.add(put, self._state.revision))
                else:
                    body = _EXECUTORS[kind](self, request)
            except Status as status:
                return self._end_refused(Result(session, sequence, status.code, status.text))
            except DecodeError:
                return self._end_refused(Result(session, sequence, INVALID_ARGUMENT, MALFORMED_REQUEST_TEXT))
        except BUGS as bug:
            self._transaction.undo()
            self._state.restore(saved_state)
            self.policy = saved_policy
            del self._lessor.changes[lease_change_count:]
            self._store.forget_changes()
            self.bugs.append(traceback.format_exc())
            # The text holds only the error's type, because it is stored and must be the same on every node.
            return Result(session, sequence, UNKNOWN, f"{INTERNAL_ERROR_TEXT} ({type(bug).__name__})")
        self._transaction.keep()
        self._store.end()
        return session, sequence, OK, "", body, _DEFINITE

    def _end_refused(self, result: Result) -> ResultFields:
        assert not self._store.has_changes, f"{result.text}, after a write"
        self._transaction.keep()
        return result

    def _put(self, data: bytes) -> bytes:
        request = rpc_pb2.PutRequest.FromString(data)
        check_put_request(request, self._limits)
        return apply_write(self._store, put_of(request), self._limits)

    def _delete_range(self, data: bytes) -> bytes:
        request = rpc_pb2.DeleteRangeRequest.FromString(data)
        check_delete_request(request, self._limits)
        return apply_write(self._store, delete_of(request), self._limits)

    def _txn(self, data: bytes) -> bytes:
        request = rpc_pb2.TxnRequest.FromString(data)
        check_txn(request, self._limits)
        return apply_txn(self._store, request, self._limits)

    def _lease_grant(self, data: bytes) -> bytes:
        request = rpc_pb2.LeaseGrantRequest.FromString(data)
        check_lease_grant(request, self._limits)
        return self._lessor.grant(request, self._position).SerializeToString()

    def _lease_revoke(self, data: bytes) -> bytes:
        self._lessor.revoke(rpc_pb2.LeaseRevokeRequest.FromString(data).ID)
        return header_only(self._store.revision)

    def _lease_expire(self, data: bytes) -> bytes:
        self._lessor.expire(session_pb2.LeaseExpiry.FromString(data), self._entry.term)
        return header_only(self._store.revision)

    def _lease_checkpoint(self, data: bytes) -> bytes:
        self._lessor.checkpoint(data)
        return header_only(self._store.revision)

    def _change_policy(self, data: bytes) -> bytes:
        new_policy = apply_change(self.policy, data)
        if new_policy is not self.policy:
            self._save_policy(new_policy)
        return header_only(self._store.revision)

    def _save_policy(self, policy: Policy) -> None:
        row = policy.row()
        limits = self._limits
        max_bytes = (
            limits.max_policy_bytes if policy.version >= POLICY_VERSION else limits.max_old_policy_bytes
        )
        if len(pack(row)) > max_bytes:
            text = f"raftd: users, roles and permissions would take more than {max_bytes >> 20} MiB"
            raise Status(RESOURCE_EXHAUSTED, text)
        self._transaction.put(STATE, POLICY_KEY, row)
        self._state.policy_changes += 1
        self.policy = policy

    def _renew_tokens(self, data: bytes) -> bytes:
        if self.policy.version < POLICY_VERSION:
            self._save_policy(replace(self.policy, version=POLICY_VERSION))
        self.renewed_tokens += renew(self._transaction, data, self._state.cluster_time_ms)
        return header_only(self._store.revision)

    def _compact(self, data: bytes) -> bytes:
        """Start a compaction and run its first step, so that a small one finishes at once."""
        revision = rpc_pb2.CompactionRequest.FromString(data).revision
        if revision <= self._state.compacted_revision:
            raise COMPACTED.status()
        if revision > self._state.revision:
            raise FUTURE_REVISION.status()
        begin_compaction(self._state, revision)
        return self._compact_step(b"")

    def _refuse_for_session(self, data: bytes) -> bytes:
        """Refuse REGISTER within a session, and CLOSE without one."""
        raise Status(INVALID_ARGUMENT, WRONG_SESSION_TEXT)

    def _compact_step(self, data: bytes) -> bytes:
        removed_bytes = step_compaction(self._transaction, self._state, self._limits)
        self.removed_bytes = (self.removed_bytes or 0) + removed_bytes
        return header_only(self._store.revision)

    def _enable_pruning(self, data: bytes) -> bytes:
        enable_pruning(self._state)
        return header_only(self._store.revision)


def _commands_of(group: Group) -> Iterator[tuple[int, int, bytes, bytes]]:
    """Yield the sequence number, kind, key and request of each command."""
    return zip(group.sequences, group.kinds, group.keys, group.requests, strict=True)


def _expired_result(session: int, sequence: int) -> ResultFields:
    return Result(
        session, sequence, FAILED_PRECONDITION, SESSION_UNKNOWN_TEXT, outcome=Outcome.SESSION_EXPIRED
    )


_REGISTER: Final = int(Kind.REGISTER)
_CLOSE: Final = int(Kind.CLOSE)
_DEFINITE: Final = int(Outcome.DEFINITE)
_EXECUTORS: Final[dict[int, Callable[[EntryApplier, bytes], bytes]]] = {
    Kind.PUT: EntryApplier._put,
    Kind.DELETE_RANGE: EntryApplier._delete_range,
    Kind.TXN: EntryApplier._txn,
    Kind.COMPACT: EntryApplier._compact,
    Kind.LEASE_GRANT: EntryApplier._lease_grant,
    Kind.LEASE_REVOKE: EntryApplier._lease_revoke,
    Kind.LEASE_EXPIRE: EntryApplier._lease_expire,
    Kind.LEASE_CHECKPOINT: EntryApplier._lease_checkpoint,
    Kind.COMPACT_STEP: EntryApplier._compact_step,
    Kind.ENABLE_PRUNING: EntryApplier._enable_pruning,
    Kind.AUTH: EntryApplier._change_policy,
    Kind.RENEW_TOKENS: EntryApplier._renew_tokens,
    Kind.REGISTER: EntryApplier._refuse_for_session,
    Kind.CLOSE: EntryApplier._refuse_for_session,
}
