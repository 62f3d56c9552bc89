"""The members of a cluster, and the bytes of the log entries that name them: one at index 1 of every log, and
one for each change.

The id of a first member is the random id of its data directory. A member that is added later gets a random
id, and the first directory that joins takes it over. So a wiped directory is a stranger (hazards 43, 77). The
cluster id is a hash of the token and all first ids: two clusters that started from the same command line
still differ."""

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
    """The part that a member plays. The numbers stand on disk."""

    VOTER = 0
    LEARNER = 1
    JOINING = 2
    """A learner that becomes a voter when it has caught up."""


@dataclass(frozen=True, slots=True)
class Member:
    """`id` is a random unsigned 64-bit integer, never 0. A member that was added has no name until it has
    joined."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    role: MemberRole = MemberRole.VOTER
    directory_id: int = 0
    """The random id of the data directory that has joined as this member; 0 if that has the member's id."""

    @property
    def has_joined(self) -> bool:
        return bool(self.name)


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The members in order of their ids, so that every node writes identical bytes."""

    cluster_id: int
    members: tuple[Member, ...]
    removed: tuple[int, ...] = ()
    """Ids of former members, which must not return; the last `MAX_REMOVED`."""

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
        """Return the cluster with a new member, or with another content for the one of this id."""
        others = [other for other in self.members if other.id != member.id]
        return replace(self, members=tuple(sorted([*others, member], key=lambda member: member.id)))

    def without(self, member_id: int) -> Self:
        others = tuple(member for member in self.members if member.id != member_id)
        return replace(self, members=others, removed=(*self.removed, member_id)[-MAX_REMOVED:])


def form_cluster(token: str, members: Iterable[Member]) -> ClusterIdentity:
    """Return the cluster that these members form under this --initial-cluster-token: the same on each of
    them."""
    ordered = tuple(sorted(members, key=lambda member: member.id))
    digest = hashlib.sha256(msgpack.packb([token, [member.id for member in ordered]])).digest()
    return ClusterIdentity(max(1, int.from_bytes(digest[:8], "big")), ordered)


def encode_membership(cluster: ClusterIdentity) -> bytes:
    """Return the payload of a MEMBERSHIP entry: [format, cluster id, members, ids of former members]. A
    member is [id, name, peer urls, client urls, part, directory id]. Format 1, which a new cluster begins
    with, has neither former members nor the last two fields."""
    members = [[m.id, m.name, list(m.peer_urls), list(m.client_urls)] for m in cluster.members]
    document: list[Any] = [1, cluster.cluster_id, members]
    if cluster.removed or any(member.role or member.directory_id for member in cluster.members):
        for fields, member in zip(members, cluster.members, strict=True):
            fields += [int(member.role), member.directory_id]
        document = [MEMBERSHIP_FORMAT, cluster.cluster_id, members, list(cluster.removed)]
    encoded: bytes = msgpack.packb(document)
    return encoded


def decode_membership(payload: bytes, table: str, index: int | str) -> ClusterIdentity:
    """Decode a payload; `table` and `index` say where it stands, for the `CorruptRecord` that this may
    raise."""
    try:
        version, cluster_id, members, *rest = msgpack.unpackb(payload)
        if version not in (1, MEMBERSHIP_FORMAT):
            raise CorruptRecord(table, index, f"membership format {version!r} is not known")
        removed = tuple(rest[0]) if rest else ()
        return ClusterIdentity(cluster_id, tuple(_member(*fields) for fields in members), removed)
    except (ValueError, TypeError, AssertionError) as error:
        raise CorruptRecord(table, index, f"the membership cannot be read ({error})") from error


def _member(
    number: int, name: str, peer_urls: list[str], client_urls: list[str], role: int = 0, directory_id: int = 0
) -> Member:
    return Member(number, name, tuple(peer_urls), tuple(client_urls), MemberRole(role), directory_id)
