"""The tables of leases. A lease's remaining time is not stored; the leader counts it down.

    leases      id (8 bytes)                 -> (ttl in seconds, grant), and `renewed_ms` if the lease has one
    lease_keys  id (8 bytes) + encoded key   -> (): a live key that is attached to the lease

A lease id is any int64 but 0, and may be reused after the lease is revoked. `grant` is a number that tells
such leases apart: the position of the LEASE_GRANT command in the log. `raftd.kv.mvcc.store` attaches and
detaches keys; `raftd.kv.requests.lessor` grants and revokes leases.

Invariant: `lease_keys` has a row for exactly those rows of `keys` that name a lease, and each such lease has
a row in `leases`.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftd.kv.schema.tables import Reader, Transaction
from raftd.shared.bulk import merge_sorted

LEASES: Final = "leases"
LEASE_KEYS: Final = "lease_keys"
SHORT_TTL_MAX_S: Final = 60
"""A lease with a higher TTL is *long*: its renewals are recorded, so that it keeps its age under a new
leader."""
_ID_BYTES: Final = 8
_ID_LIMIT: Final = 1 << 8 * _ID_BYTES


class Lease(NamedTuple):
    id: int
    ttl_s: int
    """As granted, in seconds."""
    grant: int
    """(index of the entry that granted it) << 16 | position in the entry."""
    renewed_ms: int | None = None
    """The cluster time of a long lease's grant or last recorded renewal. None for a short lease, and for a
    long lease that was granted before the first checkpoint and has not been renewed since."""

    @property
    def is_long(self) -> bool:
        return self.ttl_s > SHORT_TTL_MAX_S


class LeaseChange(NamedTuple):
    lease: Lease
    granted: bool
    """False if the lease was revoked or has expired."""


def lease_key(lease_id: int) -> bytes:
    return lease_id.to_bytes(_ID_BYTES, "big", signed=True)


def lease_ids_in(keys: bytes) -> list[int]:
    """Decode a concatenation of results of `lease_key`."""
    starts = range(0, len(keys), _ID_BYTES)
    return [int.from_bytes(keys[start : start + _ID_BYTES], "big", signed=True) for start in starts]


def lease_of(row: bytes) -> bytes:
    """Return the encoded lease id in a row key of `lease_keys`."""
    return row[:_ID_BYTES]


def encoded_key_of(row: bytes) -> bytes:
    """Return the encoded key in a row key of `lease_keys`."""
    return row[_ID_BYTES:]


def find_lease(reader: Reader, lease_id: int) -> Lease | None:
    row = reader.get(LEASES, lease_key(lease_id))
    return None if row is None else Lease(lease_id, *row)


def all_leases(reader: Reader) -> Iterator[Lease]:
    for key, row in reader.scan(LEASES, b"", None):
        yield Lease(int.from_bytes(key, "big", signed=True), *row)


def ids_by_grant(reader: Reader) -> Iterator[int]:
    """Yield the ids of all leases as unsigned numbers, in the order of their grants."""
    return map((_ID_LIMIT - 1).__and__, merge_sorted(_grants_with_ids(reader), int))


def _grants_with_ids(reader: Reader) -> Iterator[int]:
    """Yield one integer for each lease, with the grant's number above the 64 bits of the id. These integers
    sort by grant."""
    for keys, rows in reader.scan_columns(LEASES, b"", None):
        yield from [row[1] * _ID_LIMIT + int.from_bytes(key) for key, row in zip(keys, rows, strict=True)]


def save_lease(transaction: Transaction, lease: Lease) -> None:
    renewal = () if lease.renewed_ms is None else (lease.renewed_ms,)
    transaction.put(LEASES, lease_key(lease.id), (lease.ttl_s, lease.grant, *renewal))


def remove_lease(transaction: Transaction, lease_id: int) -> None:
    transaction.delete(LEASES, lease_key(lease_id))


def attach(transaction: Transaction, lease_id: int, encoded_key: bytes) -> None:
    transaction.put(LEASE_KEYS, lease_key(lease_id) + encoded_key, ())


def detach(transaction: Transaction, lease_id: int, encoded_key: bytes) -> None:
    existed = transaction.delete(LEASE_KEYS, lease_key(lease_id) + encoded_key)
    assert existed, f"lease {lease_id} lacks {encoded_key.hex()}"


def detach_all(transaction: Transaction, lease_ids: Sequence[int], encoded_keys: Sequence[bytes]) -> None:
    """Detach each key from its lease; a lease id of 0 means none."""
    prefixes = {lease_id: lease_key(lease_id) for lease_id in set(lease_ids)}
    rows = [
        prefixes[lease_id] + encoded_key
        for lease_id, encoded_key in zip(lease_ids, encoded_keys, strict=True)
        if lease_id
    ]
    transaction.delete_all(LEASE_KEYS, rows, [()] * len(rows))


def attached(reader: Reader, lease_id: int) -> list[bytes]:
    """Return the encoded keys that are attached to a lease. They are in key order only if all keys are
    short."""
    columns = reader.scan_columns(LEASE_KEYS, *_rows_of(lease_id))
    return [encoded_key_of(key) for keys, _ in columns for key in keys]


def attached_from(reader: Reader, lease_id: int, start: bytes) -> Iterator[bytes]:
    """Yield the encoded keys that are attached to a lease, from the encoded key `start` on."""
    first, end = _rows_of(lease_id)
    for row, _ in reader.scan(LEASE_KEYS, first + start, end):
        yield encoded_key_of(row)


class KeySpan(NamedTuple):
    """The first and last encoded key that are attached to a lease, and the number of keys."""

    first: bytes
    last: bytes
    keys: int


def key_span(transaction: Transaction, lease_id: int) -> KeySpan | None:
    """Return the span of a lease's keys without reading them all; None if it has none."""
    rows = _rows_of(lease_id)
    for first, _ in transaction.scan(LEASE_KEYS, *rows):
        last, _ = next(transaction.scan(LEASE_KEYS, *rows, reverse=True))
        keys = transaction.count_between(LEASE_KEYS, *rows)
        return KeySpan(encoded_key_of(first), encoded_key_of(last), keys)
    return None


def _rows_of(lease_id: int) -> tuple[bytes, bytes]:
    """Return the half-open range of a lease's rows in `lease_keys`."""
    first = lease_key(lease_id)
    return first, first + b"\xff"  # an encoded key begins with a zero byte
