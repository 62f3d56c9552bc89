"""Measures the keys under a prefix by folder, one page at a time.

The first pass walks the live keys. The second reads all versions in the order of their revisions, because
most old versions are not indexed by key. A page's `next` is a tag and a position:

    k + key                                  the first pass continues at this key
    r + revision key + revision (8 bytes)    the second continues at this version, and ends with that revision
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftd.kv.mvcc.store import View, interval
from raftd.kv.schema import key_encoding
from raftd.kv.schema.version_rows import (
    REVISIONS,
    key_of,
    key_value_bytes,
    live_revision_keys,
    main_and_sub,
    revision_key_of,
)
from raftd.shared.errors import INVALID_ARGUMENT, Status
from raftd.shared.pb.usage_pb2 import FolderSize, SizesRequest, SizesResponse

PAGE_ROWS: Final = 16_384
PAGE_BYTES: Final = 32 << 20
"""A page ends at either limit, after about 50 ms."""
VERSIONS_AT_ONCE: Final = 16
"""With the largest values, these take 24 MiB."""
DEPTH_MAX: Final = 64
_SECOND_PASS_POSITION_BYTES: Final = 1 + 16 + 8
"""The tag, a revision key and a revision."""


def measure(view: View, request: SizesRequest, key: bytes, range_end: bytes) -> SizesResponse:
    """Return one page for the prefix, whose range is (`key`, `range_end`). Raises Status."""
    folders, start = _Folders(request), request.start
    if start[:1] in (b"", b"k"):
        following, progress = _live_page(view, folders, key, range_end, max(key, start[1:]))
        if not request.live_only:
            following = following or b"r" + bytes(16) + view.revision.to_bytes(8, "big")
            progress /= 2
    elif start[:1] == b"r" and len(start) == _SECOND_PASS_POSITION_BYTES:
        following, progress = _stored_page(view, folders, start[1:17], start[17:])
        progress = (1 + progress) / 2
    else:
        raise Status(INVALID_ARGUMENT, "raftd: start is not the `next` of an earlier page")
    sizes = [
        FolderSize(name=name, keys=keys, live_bytes=live, stored_bytes=stored)
        for name, (keys, live, stored) in folders.sizes.items()
    ]
    return SizesResponse(folders=sizes, next=following, progress=progress)


class _Folders:
    """Keys, live bytes and stored bytes by folder."""

    def __init__(self, request: SizesRequest) -> None:
        self.prefix = request.prefix
        self.sizes: dict[bytes, list[int]] = {}
        self._separator = request.separator or b"/"
        self._levels = range(min(request.depth or 1, DEPTH_MAX))

    def of(self, key: bytes) -> list[int]:
        """Return the three counters of the key's folder, for the caller to add to."""
        end = len(self.prefix)
        for _ in self._levels:
            # Skip a leading separator. Otherwise it would be a folder's whole name, and /a and /b would be in
            # one folder.
            found = key.find(self._separator, end + 1)
            if found < 0:
                break
            end = found + len(self._separator)
        sizes = self.sizes.get(key[:end])
        if sizes is None:
            sizes = self.sizes[key[:end]] = [0, 0, 0]
        return sizes


def _live_page(
    view: View, folders: _Folders, key: bytes, range_end: bytes, start: bytes
) -> tuple[bytes, float]:
    """Run one page of the first pass. Return the page's `next`, and the share of the pass that is done."""
    size_bytes = 0
    for rows, (version_key, version_bytes) in enumerate(_live_sizes(view, start, range_end)):
        if rows >= PAGE_ROWS or size_bytes >= PAGE_BYTES:
            total = _count(view, key, range_end)
            return b"k" + version_key, 1 - _count(view, version_key, range_end) / total if total else 0.0
        sizes = folders.of(version_key)
        sizes[0] += 1
        sizes[1] += version_bytes
        size_bytes += version_bytes
    return b"", 1.0


def _live_sizes(view: View, start: bytes, range_end: bytes) -> Iterator[tuple[bytes, int]]:
    live = view.live(start, range_end)
    while key_rows := [row for _, row in islice(live, VERSIONS_AT_ONCE)]:
        for row in view.reader.get_all(REVISIONS, live_revision_keys(key_rows)):
            yield key_of(row), key_value_bytes(row)


def _count(view: View, key: bytes, range_end: bytes) -> int:
    """Return the number of live keys, or 0 if counting them would take a walk."""
    keys = interval(key, range_end)
    assert keys is not None, "a prefix is a range"
    return key_encoding.count(view.reader, keys.start, keys.end, view.has_links) or 0


def _stored_page(view: View, folders: _Folders, start: bytes, last: bytes) -> tuple[bytes, float]:
    """Like `_live_page`, for the second pass."""
    last_revision = min(int.from_bytes(last, "big"), view.revision)
    prefix, size_bytes = folders.prefix, 0
    versions = view.reader.scan(REVISIONS, start, revision_key_of(last_revision + 1, 0))
    for rows, (revision_key, row) in enumerate(versions):
        if rows >= PAGE_ROWS or size_bytes >= PAGE_BYTES:
            first = max(view.compacted_revision, 0)
            progress = (main_and_sub(revision_key)[0] - first) / max(last_revision - first, 1)
            return b"r" + revision_key + last, max(progress, 0.0)
        if (key := key_of(row)) and key.startswith(prefix):
            folders.of(key)[2] += key_value_bytes(row)
        size_bytes += len(row)
    return b"", 1.0
