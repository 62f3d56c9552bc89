"""The payload of a log entry of kind COMMANDS, and the result of applying it.

A payload is the msgpack array `[format, compacts, cluster_time_ms, [group, ...]]`. A group is one client's
validated batch: `[session, first_outstanding, [sequence, ...], kinds, [key, ...], [request, ...]]`. A request
is the serialized etcd request, except for a *plain put*, one with only key and value: its key is in the key
column, and its request is the value. Every node evaluates these commands (`raftd.kv.apply`).

From format 5 on, `revision, [write set, ...]` follow: what the leader has already evaluated
(`raftd.kv.schema.write_set`). Write sets are applied before the groups. From format 6 on, the users who sent
the groups come last. The leader encodes a payload once; it reaches every node's disk as bytes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from raftd.kv.schema.write_set import GroupResults, ResultFields, WriteSet
from raftd.shared.session.messages import Kind, Outcome, Result, Written

__all__ = [
    "Command",
    "Divergence",
    "Group",
    "GroupResults",
    "Kind",
    "NewerFormat",
    "Outcome",
    "Result",
    "ResultFields",
    "WriteSet",
    "Written",
]

COMMANDS_FORMAT: Final = 4
"""The format of entries with only commands. Format 3 had a tuple for each command."""
WRITE_SETS_FORMAT: Final = 5
"""The format of entries with write sets."""
USERS_FORMAT: Final = 6
"""The format of entries with users."""
RENEWALS_FORMAT: Final = 7
"""The shape of format 6, with commands of kind RENEW_TOKENS."""
TOKEN_KEYS_FORMAT: Final = 8
"""The same shape, with users that name the key which signed their token."""
CHECKPOINTS_FORMAT: Final = 9
"""The same shape, with commands of kind LEASE_CHECKPOINT."""
PRUNING_FORMAT: Final = 10
"""The same shape, with a command of kind ENABLE_PRUNING."""
PAYLOAD_FORMAT: Final = PRUNING_FORMAT
"""The newest format, in which all entries are written. The older ones still occur in stored logs."""
FINGERPRINT_DIGITS: Final = 16
"""The length of a fingerprint. In a `user` string, the name may be followed by a NUL, the fingerprint of a
password, and then the fingerprint of a token key."""

COMMAND_OVERHEAD_BYTES: Final = 16
"""Bytes that a command takes in an entry besides its request: kind, sequence number, lengths."""


class NewerFormat(Exception):
    """An entry needs a newer release. The node stops rather than skip what it does not understand."""


class Command(NamedTuple):
    kind: int
    sequence: int
    """The command's sequence number in its session."""
    request: bytes
    """The serialized etcd request as the client sent it; for a plain put, the value."""
    key: bytes = b""
    """The key of a plain put, one with only key and value. Empty for any other command."""


class Group(NamedTuple):
    """Consecutive commands of one session, stored by column."""

    session: int
    """0 for REGISTER, and for commands without a session, which are not deduplicated."""
    first_outstanding: int
    """The client has received the results of all lower numbers."""
    sequences: tuple[int, ...]
    kinds: bytes
    keys: tuple[bytes, ...]
    requests: tuple[bytes, ...]

    @classmethod
    def of(cls, session: int, first_outstanding: int, commands: Sequence[Command]) -> Group:
        kinds, sequences, requests, keys = zip(*commands, strict=True) if commands else [()] * 4
        return cls(session, first_outstanding, sequences, bytes(kinds), keys, requests)

    def between(self, start: int, end: int) -> Group:
        """Return a slice of the commands."""
        return Group._make((*self[:2], *(column[start:end] for column in self[2:])))


class Payload(NamedTuple):
    cluster_time_ms: int
    """The proposer's cluster time. Applying never moves the replicated time backwards."""
    groups: Sequence[Group]
    revision: int = 0
    """The store's revision before the entry, if it has write sets."""
    write_sets: Sequence[WriteSet] = ()
    """They are applied before `groups`."""
    users: Sequence[str] = ()
    """The user who sent each of `groups`; empty if all callers are unauthenticated."""


_commands: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group]])
_with_write_sets: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group], int, list[WriteSet]])
_payload: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group], int, list[WriteSet], list[str]])
DECODERS: Final[Mapping[int, msgspec.msgpack.Decoder[tuple[Any, ...]]]] = {
    COMMANDS_FORMAT: _commands,
    WRITE_SETS_FORMAT: _with_write_sets,
    USERS_FORMAT: _payload,
    RENEWALS_FORMAT: _payload,
    TOKEN_KEYS_FORMAT: _payload,
    CHECKPOINTS_FORMAT: _payload,
    PRUNING_FORMAT: _payload,
}


def single(kind: int, request: bytes) -> Group:
    """Return a group of one command without a session."""
    return Group.of(0, 0, (Command(kind, 0, request),))


class Divergence(NamedTuple):
    """Proof that this member's tables differ from those on which the leader evaluated an entry."""

    reason: str
    is_ahead: bool
    """True if this member has revisions that the leader lacked. It may have acknowledged them."""
