"""Estimates the disk space needed to restore a snapshot. Both the node and the planning of a restore use
this.

The snapshot's size is a poor guide, because each key is also stored in up to three indexes, and in the
temporary files in which `raftd.backup.snapshot_reader` sorts them. The indexes hold the live keys, the keys
with a lease, and the *anchors*: every deletion and every eighth version of a key. A long key is split into
chunks, and each chunk but the last becomes a *link* in a trie (`raftd.kv.schema.key_encoding`).
"""

from collections.abc import Iterable
from mmap import PAGESIZE
from typing import Final

from raftd.shared.pb.kv_pb2 import KeyValue

ANCHOR_INTERVAL: Final = 8
CHUNK_BYTES: Final = 484
"""These two constants are copied from `raftd.kv`, which clients cannot import."""
GROWTH_MAX: Final = 24
"""No restore takes more than this many times the snapshot's size. Long keys of NUL bytes come closest."""
_REVISION_KEY_BYTES: Final = 17
_PAGE_HEADER_BYTES: Final = 16
_VERSION_OVERHEAD_BYTES: Final = 52
_INDEX_OVERHEAD_BYTES: Final = 56
_LEASE_BYTES: Final = 96
_INDEX_FACTOR: Final = 1.25
"""A factor that accounts for an index's branch pages, and for the unused space in its leaf pages."""
_HEADER_BYTES: Final = 36
"""The size of a version's pointer to its predecessor, in a temporary file."""
_LINK_COPIES: Final = 6
"""A link takes this many times its size: it is stored in a temporary file, and in three tables, where it
leaves pages partly empty."""
_LINKS_REMEMBERED: Final = 4096


def restore_bytes(versions: Iterable[tuple[bytes, bytes]], compacted_revision: int, leases: int) -> int:
    """Return the peak disk usage of restoring these rows of a snapshot's `key` bucket. Raises DecodeError."""
    # The bytes of: the table of versions (`stored`), two temporary files (`by_key`, `headers`), and the three
    # indexes (`live`, `leased`, `anchors`). `links` is a count.
    stored = by_key = headers = live = leased = anchors = links = 0
    known_links: set[int] = set()
    for revision_key, row in versions:
        pair = KeyValue.FromString(row)
        stored += _share_of_pages(len(row) + _VERSION_OVERHEAD_BYTES)
        # The tables escape NUL bytes like this, which makes the key longer.
        key = pair.key.replace(b"\0", b"\0\xff")
        index_bytes = (len(key) - 1) % CHUNK_BYTES + _INDEX_OVERHEAD_BYTES
        by_key += index_bytes
        headers += 0 if pair.version == 1 else _HEADER_BYTES
        if len(revision_key) > _REVISION_KEY_BYTES:  # a deletion
            live, anchors = max(0, live - index_bytes), anchors + index_bytes
            continue
        if pair.version == 1 or pair.mod_revision <= compacted_revision:  # the key's first row
            live += index_bytes
            links += _count_new_links(key, known_links)
        leased += index_bytes if pair.lease else 0
        anchors += 0 if pair.version % ANCHOR_INTERVAL else index_bytes
    leased = min(leased, live)
    indexes = live + anchors + leased
    indexes += links * _LINK_COPIES * (CHUNK_BYTES + _INDEX_OVERHEAD_BYTES)
    # The temporary files for sorting by key and by lease are deleted before the versions are stored, so their
    # size is not added to `stored`. The file for sorting by key is also deleted before the leased keys are
    # loaded into their table.
    return max(by_key, stored) + headers + int(indexes * _INDEX_FACTOR) + leases * _LEASE_BYTES


def _share_of_pages(row_bytes: int) -> int:
    """Return the disk space that a row takes: its share of a page if several such rows fit into one, and
    otherwise whole pages."""
    if (rows_per_page := (PAGESIZE - _PAGE_HEADER_BYTES) // row_bytes) > 1:
        return PAGESIZE // rows_per_page + 1
    return -(-row_bytes // PAGESIZE) * PAGESIZE + _VERSION_OVERHEAD_BYTES


def _count_new_links(key: bytes, known: set[int]) -> int:
    """Return how many of a key's links are not in `known`, and add them. Long keys share the links of their
    common prefix. `known` is bounded, so a link may be counted more than once."""
    if len(known) > _LINKS_REMEMBERED:
        known.clear()
    before, link = len(known), 0
    for end in range(CHUNK_BYTES, len(key), CHUNK_BYTES):
        known.add(link := hash((link, key[end - CHUNK_BYTES : end])))
    return len(known) - before
