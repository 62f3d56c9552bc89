"""The rows of leases in the tables. The time that a lease has left is not stored; the leader counts it.

    leases      id (8 bytes)                 -> (ttl in seconds, grant)
    lease_keys  id (8 bytes) + physical key  -> (): a live key that is attached to the lease

A lease's id is the client's, any int64 but 0, and may be granted again once it is revoked; `grant` is the
place of its LEASE_GRANT in the log, and never the same twice. `raftd.kv.mvcc.store` attaches and detaches
keys, `raftd.kv.requests.lessor` grants and revokes.

Invariant: `lease_keys` has a row for each row of table `keys` that names a lease, and no other; each such
lease has a row in `leases`.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftd.kv.schema.tables import Reader, Transaction

LEASES: Final = "leases"
LEASE_KEYS: Final = "lease_keys"
_ID_BYTES: Final = 8


class Lease(NamedTuple):
    id: int
    ttl_s: int
    """As granted, in seconds."""
    grant: int
    """(index of the entry that granted it) << 16 | position in the entry."""


class LeaseChange(NamedTuple):
    lease: Lease
    granted: bool
    """False: revoked, by a client or because its time was over."""


def lease_key(lease_id: int) -> bytes:
    return lease_id.to_bytes(_ID_BYTES, "big", signed=True)


def lease_of(row: bytes) -> bytes:
    """Return the lease's part of a row's key of `lease_keys`."""
    return row[:_ID_BYTES]


def physical_of(row: bytes) -> bytes:
    """Return the physical key in a row's key of `lease_keys`."""
    return row[_ID_BYTES:]


def find_lease(reader: Reader, lease_id: int) -> Lease | None:
    row = reader.get(LEASES, lease_key(lease_id))
    return None if row is None else Lease(lease_id, *row)


def all_leases(reader: Reader) -> Iterator[Lease]:
    for key, row in reader.scan(LEASES, b"", None):
        yield Lease(int.from_bytes(key, "big", signed=True), *row)


def add_lease(transaction: Transaction, lease: Lease) -> None:
    transaction.put(LEASES, lease_key(lease.id), (lease.ttl_s, lease.grant))


def remove_lease(transaction: Transaction, lease_id: int) -> None:
    transaction.delete(LEASES, lease_key(lease_id))


def attach(transaction: Transaction, lease_id: int, physical: bytes) -> None:
    transaction.put(LEASE_KEYS, lease_key(lease_id) + physical, ())


def detach(transaction: Transaction, lease_id: int, physical: bytes) -> None:
    there = transaction.delete(LEASE_KEYS, lease_key(lease_id) + physical)
    assert there, f"lease {lease_id} lacks {physical.hex()}"


def detach_all(transaction: Transaction, lease_ids: Sequence[int], physicals: Sequence[bytes]) -> None:
    """Detach each key from its lease; 0 is none."""
    prefixes = {lease_id: lease_key(lease_id) for lease_id in set(lease_ids)}
    rows = [
        prefixes[lease_id] + physical
        for lease_id, physical in zip(lease_ids, physicals, strict=True)
        if lease_id
    ]
    transaction.delete_all(LEASE_KEYS, rows, [()] * len(rows))


def attached(reader: Reader, lease_id: int) -> list[bytes]:
    """Return the physical keys that are attached to a lease. Their order is that of the keys only if these
    are short."""
    columns = reader.scan_columns(LEASE_KEYS, *_rows_of(lease_id))
    return [physical_of(key) for keys, _ in columns for key in keys]


def attached_from(reader: Reader, lease_id: int, start: bytes) -> Iterator[bytes]:
    """Yield the physical keys that are attached to a lease, from the physical key `start` on."""
    first, end = _rows_of(lease_id)
    for row, _ in reader.scan(LEASE_KEYS, first + start, end):
        yield physical_of(row)


class Extent(NamedTuple):
    """The physical keys that are attached to a lease, without a look at each."""

    first: bytes
    last: bytes
    keys: int


def extent(transaction: Transaction, lease_id: int) -> Extent | None:
    """Return None if there are none."""
    rows = _rows_of(lease_id)
    for first, _ in transaction.scan(LEASE_KEYS, *rows):
        last, _ = next(transaction.scan(LEASE_KEYS, *rows, reverse=True))
        keys = transaction.count_between(LEASE_KEYS, *rows)
        return Extent(physical_of(first), physical_of(last), keys)
    return None


def _rows_of(lease_id: int) -> tuple[bytes, bytes]:
    """Return where a lease's rows of `lease_keys` begin and end."""
    first = lease_key(lease_id)
    return first, first + b"\xff"  # a physical key begins with a zero byte
