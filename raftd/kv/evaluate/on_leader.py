"""Evaluates small commands against the leader's proposed state, before they are proposed."""

import traceback
from collections.abc import Iterable
from typing import Final

from raftd.kv.apply import BUGS
from raftd.kv.evaluate.operations import PUT, TXN, Compare, Operation, Txn, txn_of
from raftd.kv.evaluate.parser import parse_single_key_write
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.evaluate.rules import KeySpace, evaluate_txn, evaluate_write, holds
from raftd.kv.requests.ranges import execute_short_range, is_short_range_request
from raftd.kv.schema.log_entry import Group, Kind
from raftd.kv.schema.version_rows import Version
from raftd.kv.schema.write_batch import Change
from raftd.kv.schema.write_set import WriteSet
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_only, single_key_response

COPIED_BYTES_MAX: Final = 256 * 1024
"""The most bytes of existing values that one group's write set and replies may copy into the log."""
READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most bytes of values that one command may read on the leader. Its budget at apply time is far
larger."""
PARSED_BYTES_MAX: Final = 4096
"""A transaction that the fast parser cannot handle, for example because it has a range, is parsed with
protobuf and evaluated here only up to this size."""

_TXN: Final = int(Kind.TXN)


class _Deferred(Exception):
    """The command has to be evaluated at apply time."""


def evaluate_group(group: Group, state: ProposedState, revision: int, bugs: list[str]) -> WriteSet | None:
    """Evaluate as many leading commands of a group as possible, and add their changes to `state`.

    Return the write set of the evaluated commands, or None if there are none. `revision` is the revision
    before the group. The traceback of an unexpected error is appended to `bugs`.
    """
    keys = _LeaderKeySpace(state, revision)
    changes: list[Change] = []
    counts: list[int] = []
    replies: list[bytes] = []
    try:
        for kind, key, request in zip(group.kinds, group.keys, group.requests, strict=True):
            replies.append(_evaluate(kind, key, request, keys))
            counts.append(len(keys.changes))
            changes += keys.changes
            keys.end_command()
    except _Deferred, Status:
        pass  # every replica evaluates the rest at apply time, and so records the same refusal
    except BUGS:
        bugs.append(traceback.format_exc())
    finally:
        state.end_lookups()
    if not counts:
        return None
    # A column that holds only its default stays empty in the log.
    leases = [change.lease for change in changes]
    return WriteSet(
        group.session,
        group.first_outstanding,
        group.sequences[: len(counts)],
        tuple([change.key for change in changes]),
        tuple([change.value for change in changes]),
        tuple(leases) if any(leases) else (),
        () if counts.count(1) == len(counts) else tuple(counts),
        tuple(replies) if any(replies) else (),
    )


def _evaluate(kind: int, key: bytes, request: bytes, keys: KeySpace) -> bytes:
    """Return a command's reply as `WriteSet.replies` holds it."""
    if key:  # only a plain put has its key in this column, and `request` is then just its value
        keys.write(key, request, 0)
        return b""
    txn = parse_single_key_write(kind, request) or _parse_small_txn(kind, request)
    if kind == _TXN:
        return b"".join(evaluate_txn(txn, keys))
    operation = txn.success[0]
    fields = evaluate_write(operation, keys)
    # A put whose reply has only a header stores no reply: the revision is enough to rebuild it.
    return header_only(keys.revision) + fields if fields or operation.kind != PUT else b""


def _parse_small_txn(kind: int, request: bytes) -> Txn:
    if kind != _TXN or len(request) > PARSED_BYTES_MAX:
        raise _Deferred
    txn = txn_of(rpc_pb2.TxnRequest.FromString(request))
    # Validation guarantees that no key changes twice only if there is no nesting.
    if any(operation.kind == TXN for operation in txn.success + txn.failure):
        raise _Deferred
    return txn


class _LeaderKeySpace(KeySpace):
    """Serves the commands of one group in turn. Compares and writes must be of single keys."""

    def __init__(self, state: ProposedState, revision: int) -> None:
        super().__init__(revision)
        self._state = state
        self._copied_bytes = self._read_bytes = 0

    def end_command(self) -> None:
        """Make the command's changes visible to later commands."""
        self._state.add(self.changes)
        self.changes.clear()
        self.base_revision, self._read_bytes = self.revision, 0

    def exists(self, key: bytes) -> bool:
        return self._get(key) is not None

    def has_lease(self, lease: int) -> bool:
        return self._state.begin_lookups() and self._state.has_lease(lease)

    def versions(self, key: bytes, range_end: bytes) -> Iterable[tuple[bytes, Version]]:
        if range_end:
            raise _Deferred
        version = self._get(key)
        if version is None:
            return ()
        self._charge_copied(len(version.value))
        return [(key, version)]

    def holds(self, compare: Compare) -> bool:
        if compare.range_end:
            raise _Deferred
        return holds(compare, self._get(compare.key))

    def delete_range(self, key: bytes, range_end: bytes) -> int:
        raise _Deferred

    def read(self, operation: Operation) -> list[bytes]:
        if operation.request is not None:
            return self._read_range(operation.request)
        for key, version in self.versions(operation.key, b""):
            return [single_key_response(header_only(self.revision), version.key_value(key))]
        return [header_only(self.revision)]

    def _read_range(self, request: rpc_pb2.RangeRequest) -> list[bytes]:
        if not (is_short_range_request(request) and self._state.begin_lookups()):
            raise _Deferred
        key_rows = self._state.short_range(request.key, request.range_end, self.changes)
        if key_rows is None:
            raise _Deferred
        reply = execute_short_range(request, self.revision, key_rows, self._key_value)
        self._charge_copied(sum([len(chunk) for chunk in reply]))
        return reply

    def _key_value(self, key: bytes) -> bytes:
        version = self._get(key)
        assert version is not None, "a range has a key that does not exist"
        return version.key_value(key)

    def _charge_copied(self, size_bytes: int) -> None:
        self._copied_bytes += size_bytes
        if self._copied_bytes > COPIED_BYTES_MAX:
            raise _Deferred

    def _get(self, key: bytes) -> Version | None:
        if not self._state.begin_lookups():
            raise _Deferred
        own_changes = [change for change in self.changes if change.key == key]
        version = self._state.version_after(own_changes[0]) if own_changes else self._state.version(key)
        self._read_bytes += len(version.value)
        if self._read_bytes > READ_BYTES_MAX:
            raise _Deferred
        # Version 0 stands for a key that does not exist.
        return version if version.version else None
