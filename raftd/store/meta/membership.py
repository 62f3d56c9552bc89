"""Cluster membership, and its encoding in log entries: one at index 1 of every log, and one for each change.

An initial member's id is the random id of its data directory. A member that is added later gets a random id,
and the first directory that joins as that member adopts the id. A wiped directory therefore cannot return
under its old identity. The cluster id is a hash of the token and the initial members' ids, so two clusters
started from the same command line still differ. --force-new-cluster draws a new cluster id.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Self

import msgpack

from raftd.store.errors import CorruptRecord

MEMBERSHIP_FORMAT = 2
MAX_REMOVED = 10_000


class MemberRole(IntEnum):
    """A member's role. The numbers are stored on disk."""

    VOTER = 0
    LEARNER = 1
    JOINING = 2
    """A learner that becomes a voter when it has caught up."""


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member. `id` is a random, non-zero unsigned 64-bit integer. An added member has no name until
    it joins."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    role: MemberRole = MemberRole.VOTER
    directory_id: int = 0
    """The random id of the data directory that joined as this member; 0 if it equals the member's id."""
    expected_name: str = ""
    """The name under which the member was added, until it joins. It is only displayed: a node of any name may
    join."""

    @property
    def has_joined(self) -> bool:
        return bool(self.name)


@dataclass(frozen=True, slots=True)
class Declaration:
    """The members that the cluster is to have, as sorted (name, peer URL). `generation` counts
    declarations."""

    generation: int
    members: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The cluster id and the members, sorted by id so that every node encodes identical bytes."""

    cluster_id: int
    members: tuple[Member, ...]
    removed: tuple[int, ...] = ()
    """The ids of the last `MAX_REMOVED` removed members, which must not return."""
    payload_format: int = 0
    """The cluster's format level: the newest format of log entries that all members could read when they were
    last seen. 0 if it is not known."""
    declaration: Declaration | None = None

    def __post_init__(self) -> None:
        ids = [member.id for member in self.members]
        assert ids == sorted(set(ids)), ids
        assert all(0 < number < 1 << 64 for number in (self.cluster_id, *ids))

    @property
    def voters(self) -> tuple[int, ...]:
        return tuple(member.id for member in self.members if member.role is MemberRole.VOTER)

    @property
    def learners(self) -> tuple[int, ...]:
        return tuple(member.id for member in self.members if member.role is not MemberRole.VOTER)

    def member(self, member_id: int) -> Member | None:
        return next((member for member in self.members if member.id == member_id), None)

    def with_member(self, member: Member) -> Self:
        """Return a copy with this member added, or replacing the member with the same id."""
        others = [other for other in self.members if other.id != member.id]
        return replace(self, members=tuple(sorted([*others, member], key=lambda member: member.id)))

    def without(self, member_id: int) -> Self:
        others = tuple(member for member in self.members if member.id != member_id)
        return replace(self, members=others, removed=(*self.removed, member_id)[-MAX_REMOVED:])


def form_cluster(token: str, members: Iterable[Member], payload_format: int = 0) -> ClusterIdentity:
    """Return the cluster that these members form with this --initial-cluster-token. All members compute the
    same result."""
    ordered = tuple(sorted(members, key=lambda member: member.id))
    digest = hashlib.sha256(msgpack.packb([token, [member.id for member in ordered]])).digest()
    return ClusterIdentity(max(1, int.from_bytes(digest[:8], "big")), ordered, (), payload_format)


def encode_membership(cluster: ClusterIdentity) -> bytes:
    """Return the payload of a MEMBERSHIP entry: [format, cluster id, members, removed ids]. A member is [id,
    name, peer urls, client urls, role, directory id]. Optional fields follow: the format level, the [id,
    expected name] of members that have one, and the declaration. Format 1 omits the removed ids and a
    member's last two fields."""
    members = [[m.id, m.name, list(m.peer_urls), list(m.client_urls)] for m in cluster.members]
    document: list[Any] = [1, cluster.cluster_id, members]
    expected = [[member.id, member.expected_name] for member in cluster.members if member.expected_name]
    optional: list[Any] = [cluster.payload_format, expected]
    if (declared := cluster.declaration) is not None:
        optional.append([declared.generation, declared.members])
    # Use the oldest encoding that can hold this membership: omit empty trailing fields, and keep format 1
    # unless a field of format 2 is set.
    while optional and not optional[-1]:
        optional.pop()
    if cluster.removed or optional or any(member.role or member.directory_id for member in cluster.members):
        for fields, member in zip(members, cluster.members, strict=True):
            fields += [int(member.role), member.directory_id]
        document = [MEMBERSHIP_FORMAT, cluster.cluster_id, members, list(cluster.removed), *optional]
    encoded: bytes = msgpack.packb(document)
    return encoded


def decode_membership(payload: bytes, table: str, index: int | str) -> ClusterIdentity:
    """Decode a payload. Raises `CorruptRecord`, with `table` and `index` as the location."""
    try:
        version, cluster_id, members, *rest = msgpack.unpackb(payload)
        if version not in (1, MEMBERSHIP_FORMAT):
            raise CorruptRecord(table, index, f"membership format {version!r} is not known")
        removed, payload_format = tuple(rest[0]) if rest else (), int(rest[1]) if len(rest) > 1 else 0
        expected = dict(rest[2]) if len(rest) > 2 else {}
        decoded = tuple(
            replace(_member(*fields), expected_name=str(expected.get(fields[0], ""))) for fields in members
        )
        declaration = _declaration(*rest[3]) if len(rest) > 3 else None
        return ClusterIdentity(cluster_id, decoded, removed, payload_format, declaration)
    except (ValueError, TypeError, AssertionError) as error:
        raise CorruptRecord(table, index, f"the membership cannot be read ({error})") from error


def _member(
    member_id: int,
    name: str,
    peer_urls: list[str],
    client_urls: list[str],
    role: int = 0,
    directory_id: int = 0,
) -> Member:
    return Member(member_id, name, tuple(peer_urls), tuple(client_urls), MemberRole(role), directory_id)


def _declaration(generation: int, members: list[list[str]]) -> Declaration:
    return Declaration(int(generation), tuple((str(name), str(url)) for name, url in members))
