"""The records of the `meta` tables, other than the log position: identity, cluster and hard state in
`log.mdb`, applied state in `data.mdb`.

Term and vote are one record, so a crash cannot separate them. Each `read_` function raises `CorruptRecord` if
its record is missing or corrupt.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from raftd.core.messages import HardState
from raftd.store.errors import StoreRefused
from raftd.store.files.environment import CHANGE_BUFFER, META
from raftd.store.meta.membership import ClusterIdentity, decode_membership, encode_membership
from raftd.store.meta.records import seal, unseal
from raftd.store.tables.checksum import HASH_MODULUS, TableChecksum

IDENTITY_KEY = b"identity"
CLUSTER_KEY = b"cluster"
HARD_STATE_KEY = b"hard_state"
STATE_KEY = b"state"
SNAPSHOT_KEY = b"snapshot"
"""In `data.mdb`, if the tables were installed from a snapshot: the index and term of its last entry."""


@dataclass(frozen=True, slots=True)
class DirectoryIdentity:
    """The identity of a directory. `member_id` is random, made with the directory, never 0 and never changed.
    `name` and `token` are None until `Store.claim`, and `cluster_id` is None until `Store.bootstrap`.
    `cluster_id` is the cluster that the directory first belonged to; after --force-new-cluster, the
    membership has another id."""

    member_id: int
    name: str | None = None
    token: str | None = None
    cluster_id: int | None = None


def sealed_identity(identity: DirectoryIdentity) -> bytes:
    return seal(IDENTITY_KEY, [identity.member_id, identity.name, identity.token])


def read_identity(sealed: bytes | None) -> DirectoryIdentity:
    """Return the identity without the cluster id, which is in the cluster's record."""
    return DirectoryIdentity(*unseal(IDENTITY_KEY, sealed, 3))


def sealed_cluster(cluster: ClusterIdentity) -> bytes:
    return seal(CLUSTER_KEY, [encode_membership(cluster)])


def read_cluster(sealed: bytes | None) -> ClusterIdentity:
    (payload,) = unseal(CLUSTER_KEY, sealed, 1)
    return decode_membership(payload, META, CLUSTER_KEY.decode())


def sealed_hard_state(hard_state: HardState) -> bytes:
    return seal(HARD_STATE_KEY, [hard_state.term, hard_state.voted_for])


def read_hard_state(sealed: bytes | None) -> HardState:
    return HardState(*unseal(HARD_STATE_KEY, sealed, 2))


def sealed_snapshot(index: int, term: int) -> bytes:
    return seal(SNAPSHOT_KEY, [index, term])


def read_snapshot(sealed: bytes | None) -> tuple[int, int] | None:
    """Return the index and term of the installed snapshot, or None if there never was one."""
    if sealed is None:
        return None
    index, term = unseal(SNAPSHOT_KEY, sealed, 2)
    return index, term


@dataclass(slots=True)
class FlushedState:
    """The member that owns the tables, their applied index, and each table's checksum."""

    member_id: int
    applied_index: int
    checksums: dict[str, TableChecksum]

    def sealed(self) -> bytes:
        checksums = [
            [table, checksum.keys, checksum.hash % HASH_MODULUS]
            for table, checksum in self.checksums.items()
            # A snapshot never has buffered rows, and `stage_snapshot` refuses one that lists this table.
            if checksum.keys or table != CHANGE_BUFFER
        ]
        return seal(STATE_KEY, [self.member_id, self.applied_index, checksums])


def empty_state(member_id: int, tables: Sequence[str]) -> FlushedState:
    return FlushedState(member_id, 0, {table: TableChecksum() for table in tables})


def read_state(sealed: bytes | None, tables: Sequence[str]) -> FlushedState:
    """Decode the applied state. A table that the record lacks is new and empty; a table that this release
    does not know is an error."""
    member_id, applied_index, stored = unseal(STATE_KEY, sealed, 3)
    state = empty_state(member_id, tables)
    state.applied_index = applied_index
    for table, keys, total in stored:
        if table not in state.checksums:
            raise StoreRefused(f"the data has a table {table!r}, which this program does not know")
        state.checksums[table] = TableChecksum(keys, total)
    return state


def applied_index_of(sealed: bytes | None) -> int:
    """Decode only the applied index, which every read needs."""
    _, index, _ = unseal(STATE_KEY, sealed, 3)
    return int(index)
