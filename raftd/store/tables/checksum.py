"""The number of records that a table must hold, and the sum of their hashes: they show that a record is
missing.

A lost page takes its checksums with it. The tally is updated whenever rows are handed to LMDB, stored with
the applied index, and compared by `raftd.store.verify`.
"""

from dataclasses import dataclass, field

HASH_MODULUS = 1 << 64


@dataclass(slots=True)
class TableChecksum:
    """`hash` is the sum of the records' CRCs: a sum, because CRCs are linear under XOR and would not notice
    two values that have changed places. It is reduced modulo `HASH_MODULUS` where it is stored."""

    keys: int = 0
    hash: int = 0
    crcs: dict[bytes, int] = field(default_factory=dict, compare=False, repr=False)
    """CRCs of some of the table's records, so that they need not be read when they are replaced."""
