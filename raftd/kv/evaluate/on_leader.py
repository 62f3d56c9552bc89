"""Evaluates single-key commands against the leader's proposed state, before they are proposed."""

import traceback
from collections.abc import Iterable
from typing import Final

from raftd.kv.apply import BUGS
from raftd.kv.evaluate.operations import PUT, Compare, Operation
from raftd.kv.evaluate.parser import parse_single_key_write
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.evaluate.rules import KeySpace, evaluate_txn, evaluate_write, holds
from raftd.kv.schema.log_entry import Group, Kind
from raftd.kv.schema.version_rows import Version
from raftd.kv.schema.write_set import Change, WriteSet
from raftd.shared.errors import Status
from raftd.shared.session.fast_codec import found, header_only

COPIED_BYTES_MAX: Final = 256 * 1024
"""Bytes of existing values that one group's write set and replies may copy into the log."""
READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of values that one command may read here. Its budget at apply time is far larger."""

_TXN: Final = int(Kind.TXN)


class _Deferred(Exception):
    """The command has to be evaluated at apply time."""


def evaluate_group(group: Group, state: ProposedState, revision: int, bugs: list[str]) -> WriteSet | None:
    """Evaluate as many leading commands of a group as possible, and add their changes to `state`.

    Return their write set, or None if there are none. `revision` is the one before the group. The traceback
    of an unexpected error is appended to `bugs`.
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
    except (_Deferred, Status):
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
    txn = parse_single_key_write(kind, request)
    if txn is None:
        raise _Deferred
    if kind == _TXN:
        return b"".join(evaluate_txn(txn, keys))
    operation = txn.success[0]
    fields = evaluate_write(operation, keys)
    return header_only(keys.revision) + fields if fields or operation.kind != PUT else b""


class _LeaderKeySpace(KeySpace):
    """Serves the commands of one group in turn. It knows single keys only, as does the parser."""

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
        version = self._get(key)
        if version is None:
            return ()
        self._copied_bytes += len(version.value)
        if self._copied_bytes > COPIED_BYTES_MAX:
            raise _Deferred
        return [(key, version)]

    def holds(self, compare: Compare) -> bool:
        return holds(compare, self._get(compare.key))

    def read(self, operation: Operation) -> list[bytes]:
        for key, version in self.versions(operation.key, b""):
            return [found(header_only(self.revision), version.key_value(key))]
        return [header_only(self.revision)]

    def _get(self, key: bytes) -> Version | None:
        if not self._state.begin_lookups() or any(key == change.key for change in self.changes):
            raise _Deferred
        version = self._state.version(key)
        self._read_bytes += len(version.value)
        if self._read_bytes > READ_BYTES_MAX:
            raise _Deferred
        return version if version.version else None
