"""The content of a log entry of kind COMMANDS, and its results.

A payload is msgpack `[format, compacts, cluster_time_ms, [group, ...]]`, a group `[session,
first_outstanding, [sequence, ...], kinds, [key, ...], [request, ...]]`: one client's batch, as the node that
received it has checked it. A request is the serialized etcd request; a put with nothing but key and value has
the key beside it and the value alone as its request. Every node executes these commands
(`raftd.kv.apply`).

What the leader has decided already stands in `[..., revision, [decided, ...]]` behind them, and comes first
(`raftd.kv.schema.write_set`). Behind that are the names of the users who have sent the groups, if anybody has
signed in. The leader encodes everything once, and it travels as bytes to the disk of every node.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from raftd.kv.limits import MAX_COMMANDS_PER_ENTRY
from raftd.kv.schema.lease_rows import LeaseChange
from raftd.kv.schema.write_set import GroupResults, ResultFields, WriteSet
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.session_stream.messages import Kind, Outcome, Result, Written

if TYPE_CHECKING:
    from raftd.kv.auth.policy import Policy

__all__ = [
    "Applied",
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
"""The format of entries with commands alone. Format 3 had a tuple for each command."""
DECIDED_FORMAT: Final = 5
"""The format of entries with decided groups."""
USERS_FORMAT: Final = 6
"""The format of entries with users."""
PAYLOAD_FORMAT: Final = 7
"""The newest format: the shape of format 6, with commands of kind RENEW_TOKENS."""
_FORMAT_AT: Final = 1
"""The place of the format in a payload: after the head of the array."""

COMMAND_OVERHEAD_BYTES: Final = 16
"""Bytes that a command takes in an entry beside its request: kind, number, lengths."""

_KINDS: Final = bytes(Kind)
_COMPACTING: Final = tuple(
    pack((version, True, *fields))[:3]
    for version, fields in (
        (COMMANDS_FORMAT, (0, ())),
        (DECIDED_FORMAT, (0, (), 0, ())),
        (USERS_FORMAT, (0, (), 0, (), ())),
        (PAYLOAD_FORMAT, (0, (), 0, (), ())),
    )
)
"""The first bytes of the payload of an entry that compacts."""


class NewerFormat(Exception):
    """An entry needs a newer program. The node stops; it never skips what it does not understand."""


class Command(NamedTuple):
    kind: int
    sequence: int
    """The command's number in its session."""
    request: bytes
    """The serialized etcd request, as the client sent it; or the value of a put whose key is beside it."""
    key: bytes = b""
    """The key of a put that has no more than key and value; else empty."""


class Group(NamedTuple):
    """Commands of one session, in order, column by column."""

    session: int
    """0 for commands without a session, which are executed each time they stand in the log, and for one that
    registers a session."""
    first_outstanding: int
    """The client has seen the results of all lower numbers."""
    sequences: tuple[int, ...]
    kinds: bytes
    keys: tuple[bytes, ...]
    requests: tuple[bytes, ...]

    @classmethod
    def of(cls, session: int, first_outstanding: int, commands: Sequence[Command]) -> "Group":
        kinds, sequences, requests, keys = zip(*commands, strict=True) if commands else [()] * 4
        return cls(session, first_outstanding, sequences, bytes(kinds), keys, requests)

    def between(self, start: int, end: int) -> "Group":
        """Return some of the commands, by their places."""
        return Group._make((*self[:2], *(column[start:end] for column in self[2:])))


class Payload(NamedTuple):
    cluster_time_ms: int
    """The proposer's cluster time; `apply` never lets the replicated one go back."""
    groups: Sequence[Group]
    revision: int = 0
    """The store's revision before the entry, if there are decided groups."""
    decided: Sequence[WriteSet] = ()
    """They come before `groups`."""
    users: Sequence[str] = ()
    """The user who has sent each of `groups`; empty if nobody has signed in."""


_commands: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group]])
_decided: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group], int, list[WriteSet]])
_payload: Final = msgspec.msgpack.Decoder(tuple[int, bool, int, list[Group], int, list[WriteSet], list[str]])
_DECODERS: Final[Mapping[int, msgspec.msgpack.Decoder[tuple[Any, ...]]]] = {
    COMMANDS_FORMAT: _commands,
    DECIDED_FORMAT: _decided,
    USERS_FORMAT: _payload,
    PAYLOAD_FORMAT: _payload,
}


def single(kind: int, request: bytes) -> Group:
    """Return a group of one command without a session."""
    return Group.of(0, 0, (Command(kind, 0, request),))


class Divergence(NamedTuple):
    """Proof that this member's tables differ from those on which the leader evaluated an entry."""

    reason: str
    is_ahead: bool
    """True if this member has revisions that the leader lacked. It may have acknowledged them."""


@dataclass(slots=True)
class Applied:
    """The effects of one entry: the results of each group, in order, and the consequences for the node.

    A result is the same on every node: its `body` is the serialized etcd response, whose header has the
    revision only. The answering node puts its own header in front
    (`raftd.shared.session_stream.fast_codec.header_prefix`).
    """

    results: Sequence[GroupResults]
    first_revision: int
    """The entry made the revisions from this one to `revision`; none, if this one is higher."""
    revision: int
    """The store's revision after the entry."""
    compacted_revision: int
    compaction_pending: bool
    """True if old versions are left to remove: then the leader proposes a COMPACT_STEP, and another one after
    that."""
    lease_changes: Sequence[LeaseChange]
    """Changes in order: one entry may grant, revoke and grant the same lease again."""
    bugs: Sequence[str] = ()
    """Tracebacks of commands that changed nothing because of a mistake in this program."""
    highest_numbers: Sequence[int] = ()
    """For each group of commands: the highest number that its session has used, -1 if there is no session, or
    none any more."""
    session_count: int = 0
    new_versions: Sequence[Mapping[bytes, bytes]] | None = ()
    """The new rows of table `revisions`, in order (`raftd.kv.schema.version_rows`). None: so many that
    whoever wants them reads the table."""
    deleted: tuple[bytes, bytes | None] | None = None
    """If the entry has done nothing but delete very many keys: their bounds, None for no end."""
    cluster_time_ms: int = 0
    """See `State`."""
    policy: "Policy | None" = None
    """Users, roles and permissions after the entry; None if it could not change them."""
    divergence: Divergence | None = None
    """Set if the entry did not fit the tables. It was applied as far as possible, and its results are not to
    be trusted."""


def encode_payload(
    cluster_time_ms: int,
    groups: Sequence[Group],
    revision: int = 0,
    decided: Sequence[WriteSet] = (),
    users: Sequence[str] = (),
) -> bytes:
    """Return the payload with the fields of `Payload`."""
    count = sum(len(group.kinds) for group in groups) + sum(len(group.sequences) for group in decided)
    assert count <= MAX_COMMANDS_PER_ENTRY, count
    assert cluster_time_ms >= 0, cluster_time_ms
    kinds = b"".join([group.kinds for group in groups])
    fields = (Kind.COMPACT in kinds, cluster_time_ms, groups, revision, decided, users)
    # Members of an older release know the older formats.
    if Kind.RENEW_TOKENS in kinds:
        return pack((PAYLOAD_FORMAT, *fields))
    if any(users) or Kind.AUTH in kinds:
        return pack((USERS_FORMAT, *fields))
    return pack((DECIDED_FORMAT, *fields[:5]) if decided else (COMMANDS_FORMAT, *fields[:3]))


def compacts(payload: bytes) -> bool:
    return payload.startswith(_COMPACTING)


def decode_payload(payload: bytes) -> Payload:
    """Raises NewerFormat."""
    version = payload[_FORMAT_AT]
    if version not in _DECODERS:
        raise NewerFormat(f"log entry of format {version}, this program knows {PAYLOAD_FORMAT}")
    try:
        decoded = Payload(*_DECODERS[version].decode(payload)[2:])
    except msgspec.DecodeError:
        raise NewerFormat("a log entry of unknown shape") from None
    for _, _, sequences, kinds, keys, requests in decoded.groups:
        if unknown := kinds.translate(None, _KINDS):
            raise NewerFormat(f"commands of kinds {set(unknown)}, which this program does not know")
        if not len(sequences) == len(kinds) == len(keys) == len(requests):
            raise NewerFormat("a log entry of unknown shape")
    if not all(group.is_consistent for group in decoded.decided) or (
        decoded.users and len(decoded.users) != len(decoded.groups)
    ):
        raise NewerFormat("a log entry of unknown shape")
    return decoded
