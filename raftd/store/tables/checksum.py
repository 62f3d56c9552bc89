"""The table checksum: a table's row count and the sum of its rows' CRCs, which together reveal missing rows.

The rows' own CRCs cannot reveal that, because they vanish with a lost page. The checksum is updated whenever
rows are written to LMDB, stored with the applied index, and checked by `raftd.store.verify`.
"""

from dataclasses import dataclass, field

HASH_MODULUS = 1 << 64


@dataclass(slots=True)
class TableChecksum:
    """`hash` is the sum of the records' CRCs, stored modulo `HASH_MODULUS`. XOR would not detect two swapped
    values, because CRCs are linear under XOR."""

    keys: int = 0
    hash: int = 0
    crcs: dict[bytes, int] = field(default_factory=dict, compare=False, repr=False)
    """A cache of record CRCs, which saves reading a record when it is overwritten."""
