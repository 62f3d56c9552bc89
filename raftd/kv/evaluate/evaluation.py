"""What commands come to on a leader's latest state: the changes that they make, and their replies."""

import traceback
from typing import Final

from raftd.kv.apply import MISTAKES
from raftd.kv.evaluate.leader_cache import Change, LeaderCache, Version
from raftd.kv.evaluate.parser import DELETE, PUT, KeyWrite, Operation, key_write
from raftd.kv.requests.txn import holds, response_head
from raftd.kv.schema.log_entry import Group, Kind
from raftd.kv.schema.version_rows import varint
from raftd.kv.schema.write_set import WriteSet
from raftd.shared.session_stream.fast_codec import found, header_only

COPIED_BYTES_MAX: Final = 256 * 1024
"""With more bytes of earlier values in the outcome of a group, for replies or to be kept, its next commands
are executed by each node: the log would have to carry them."""
LOOKED_AT_BYTES_MAX: Final = 4 * 1024 * 1024
"""A command that looks at more is executed. There it has a budget, far above this
(`raftd.kv.requests.read_budget`)."""

_TXN: Final = int(Kind.TXN)
_PREV_KV: Final = b"\x12"  # field 2, length-delimited: `PutResponse.prev_kv`
_DELETED_ONE: Final = b"\x10\x01"  # field 2, one: `DeleteRangeResponse.deleted`
_PREV_KVS: Final = b"\x1a"  # field 3, length-delimited: `DeleteRangeResponse.prev_kvs`
_SUCCEEDED: Final = b"\x10\x01"  # field 2, true: `TxnResponse.succeeded`
_RESPONSE_TAGS: Final = (b"", b"\x0a", b"\x12", b"\x1a")
"""Those of the fields of `ResponseOp`, by the kind of the operation."""


class _Undecided(Exception):
    """The command must be executed."""


def decide_commands(group: Group, latest: LeaderCache, revision: int, mistakes: list[str]) -> WriteSet | None:
    """Return what the first commands of a group come to after `revision`, and note their changes in `latest`.
    The others are to be executed; None: all of them. The traceback of an unexpected error goes to
    `mistakes`."""
    outcome = _Outcome(latest, revision)
    try:
        for kind, key, request in zip(group.kinds, group.keys, group.requests, strict=True):
            outcome.add(kind, key, request)
    except _Undecided:
        pass  # no error: the outcome ends before this command, and each node executes the rest
    except MISTAKES:
        mistakes.append(traceback.format_exc())
    finally:
        latest.release()
    return outcome.decided(group)


class _Outcome:
    """Commands that are decided one after the other."""

    def __init__(self, latest: LeaderCache, revision: int) -> None:
        self._latest = latest
        self._revision = revision
        """The one before the present command."""
        self._changes: list[Change] = []
        self._counts: list[int] = []
        self._replies: list[bytes] = []
        self._own: list[Change] = []
        """The changes of the present command, which count once it is decided."""
        self._copied_bytes = self._looked_at_bytes = 0

    def decided(self, group: Group) -> WriteSet | None:
        """Return the outcome of the commands that were added, which are the first of the group."""
        counts, changes = self._counts, self._changes
        if not counts:
            return None
        leases = [change.lease for change in changes]
        return WriteSet(
            group.session,
            group.first_outstanding,
            group.sequences[: len(counts)],
            tuple([change.key for change in changes]),
            tuple([change.value for change in changes]),
            tuple(leases) if any(leases) else (),
            () if counts.count(1) == len(counts) else tuple(counts),
            tuple(self._replies) if any(self._replies) else (),
        )

    def add(self, kind: int, key: bytes, request: bytes) -> None:
        """Decide the next command. Raises `_Undecided`, and then nothing has changed."""
        if key:  # the request is the value
            own = [Change(key, self._revision + 1, request)]
            reply = b""
        else:
            own = self._own = []
            reply = self._reply(kind, key_write(kind, request))
        if own:
            self._latest.note(own)
            self._revision += 1
            self._changes += own
        self._counts.append(len(own))
        self._replies.append(reply)

    def _reply(self, kind: int, write: KeyWrite | None) -> bytes:
        """Return the reply to a command, as `WriteSet.replies` has it."""
        if write is None:
            raise _Undecided
        self._looked_at_bytes = 0
        if kind != _TXN:
            operation = write.success[0]
            fields = self._execute(operation)
            return self._header() + fields if fields or operation.kind != PUT else b""
        succeeded = all(holds(it, self._live_version(it.key)) for it in write.compares)
        responses = []
        for operation in write.success if succeeded else write.failure:
            fields = self._execute(operation)
            response = self._header() + fields
            responses += [response_head(_RESPONSE_TAGS[operation.kind], len(response)), response]
        return self._header() + (_SUCCEEDED if succeeded else b"") + b"".join(responses)

    def _header(self) -> bytes:
        """Return a header with the revision that the command has reached."""
        return header_only(self._revision + 1 if self._own else self._revision)

    # Operations. They return the fields of their replies that follow the header.

    def _execute(self, operation: Operation) -> bytes:
        if operation.kind == PUT:
            return self._put(operation)
        key, version = operation.key, self._live_version(operation.key)
        if version is None:
            return b""
        if operation.kind != DELETE:
            return found(b"", self._key_value(key, version))
        self._own.append(Change(key, self._revision + 1, None))
        return _DELETED_ONE + self._previous(_PREV_KVS, operation, version)

    def _put(self, put: Operation) -> bytes:
        value, lease, fields = put.value, put.lease, b""
        if lease and not (self._latest.can_look_up and self._latest.has_lease(lease)):
            raise _Undecided
        if put.prev_kv or put.ignore_value or put.ignore_lease:
            previous = self._live_version(put.key)
            if previous is not None:
                value = self._copied(previous.value) if put.ignore_value else value
                lease = previous.lease if put.ignore_lease else lease
                fields = self._previous(_PREV_KV, put, previous)
            elif put.ignore_value or put.ignore_lease:
                raise _Undecided  # whoever executes it words the refusal
        self._own.append(Change(put.key, self._revision + 1, value, lease))
        return fields

    def _previous(self, tag: bytes, operation: Operation, version: Version) -> bytes:
        """Return the field with the version that an operation replaces, if it asks for that."""
        if not operation.prev_kv:
            return b""
        key_value = self._key_value(operation.key, version)
        return tag + varint(len(key_value)) + key_value

    def _live_version(self, key: bytes) -> Version | None:
        """Return the version of a key before the command; None if it does not exist."""
        if not self._latest.can_look_up or any(key == change.key for change in self._own):
            raise _Undecided
        version = self._latest.version(key)
        self._looked_at_bytes += len(version.value)
        if self._looked_at_bytes > LOOKED_AT_BYTES_MAX:
            raise _Undecided
        return version if version.version else None

    def _copied(self, value: bytes) -> bytes:
        """Return an earlier value, for which the outcome has to have room."""
        self._copied_bytes += len(value)
        if self._copied_bytes > COPIED_BYTES_MAX:
            raise _Undecided
        return value

    def _key_value(self, key: bytes, version: Version) -> bytes:
        """Return the serialized KeyValue for a reply."""
        self._copied(version.value)
        return version.key_value(key)
