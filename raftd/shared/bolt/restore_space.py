"""Estimates the disk space that restoring a snapshot takes, for the node and for the plan of a restore.

The file's size says little: a long key is also stored in up to three indexes, and in the temporary files in
which `raftd.backup.snapshot_reader` sorts those.
"""

from collections.abc import Iterable
from mmap import PAGESIZE
from typing import Final

from raftd.shared.pb.kv_pb2 import KeyValue

ANCHOR_INTERVAL: Final = 8
CHUNK_BYTES: Final = 484
"""Both as in `raftd.kv`, which clients cannot import."""
GROWTH_MAX: Final = 24
"""No restore takes more than this many times the snapshot's size. Long keys of NUL bytes come closest."""
_REVISION_KEY_BYTES: Final = 17
_PAGE_HEADER_BYTES: Final = 16
_VERSION_OVERHEAD_BYTES: Final = 52
_INDEX_OVERHEAD_BYTES: Final = 56
_LEASE_BYTES: Final = 96
_INDEX_FACTOR: Final = 1.25
"""For the branch pages and the unused ends of the leaves."""
_HEADER_BYTES: Final = 36
"""A version's pointer to its predecessor, in a temporary file."""
_LINK_COPIES: Final = 6
"""A link is in a temporary file, and in three tables whose pages it splits."""
_LINKS_REMEMBERED: Final = 4096


def restore_bytes(versions: Iterable[tuple[bytes, bytes]], compacted_revision: int, leases: int) -> int:
    """Return the most space that is in use at once while these rows of a snapshot's bucket `key` are
    restored. Raises DecodeError."""
    stored = by_key = headers = live = leased = anchors = links = 0
    known_links: set[int] = set()
    for revision_key, row in versions:
        pair = KeyValue.FromString(row)
        stored += _share_of_pages(len(row) + _VERSION_OVERHEAD_BYTES)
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
    # The files that sort by key and by lease are gone before the versions are stored. The first is also gone
    # before the second becomes a table.
    return max(by_key, stored) + headers + int(indexes * _INDEX_FACTOR) + leases * _LEASE_BYTES


def _share_of_pages(row_bytes: int) -> int:
    if (rows_per_page := (PAGESIZE - _PAGE_HEADER_BYTES) // row_bytes) > 1:
        return PAGESIZE // rows_per_page + 1
    return -(-row_bytes // PAGESIZE) * PAGESIZE + _VERSION_OVERHEAD_BYTES


def _count_new_links(key: bytes, known: set[int]) -> int:
    """Long keys share the links of their common prefix. One that has been forgotten is counted again."""
    if len(known) > _LINKS_REMEMBERED:
        known.clear()
    before, link = len(known), 0
    for end in range(CHUNK_BYTES, len(key), CHUNK_BYTES):
        known.add(link := hash((link, key[end - CHUNK_BYTES : end])))
    return len(known) - before
