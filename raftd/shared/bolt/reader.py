"""Reads a bbolt file. Every offset is bounds-checked, because the file may be damaged or of another
format."""

import mmap
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from raftd.shared.bolt.layout import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    CHECKSUM,
    HEAD,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META_FIELDS,
    VERSION,
    checksum,
)
from raftd.shared.encoding.compression import COMPRESSED, HEAD_BYTES, is_compressed

_PAGE_SIZES: Final = (4096, 8192, 16384, 32768, 65536)
"""bbolt uses the page size of the machine that created the file."""

OnRead = Callable[[int, int], None]
"""A callback that receives a leaf's start and end offsets, once the leaf's last row has been read."""


class NotBolt(Exception):
    """The file is not a bbolt database, or is damaged. The text gives details."""


class BoltFile:
    """An open bbolt file, used as a context manager. All methods may raise NotBolt."""

    def __init__(self, path: Path, size_bytes: int | None = None) -> None:
        """Open the file, ignoring anything after the first `size_bytes`."""
        with path.open("rb") as file:
            if not path.stat().st_size:
                raise NotBolt("the file is empty")
            self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        self._end = len(self._data) if size_bytes is None else size_bytes
        self.page_bytes, self._root = self._newest_meta()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._data.close()

    def buckets(self) -> dict[bytes, int]:
        """Return the root page of each bucket, by name."""
        roots = {}
        for name, value in self._bucket_rows():
            if len(value) >= BUCKET.size:
                roots[name] = BUCKET.unpack_from(value)[0]
        return roots

    def rows(self, bucket: bytes, on_read: OnRead | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's rows in key order, or nothing if the bucket does not exist."""
        return chain.from_iterable(self.leaves(bucket, on_read))

    def leaves(self, bucket: bytes, on_read: OnRead | None = None) -> Iterator[list[tuple[bytes, bytes]]]:
        """Like `rows`, but yield one list of rows for each leaf page."""
        for name, value in self._bucket_rows():
            if name == bucket:
                if len(value) < BUCKET.size:
                    raise NotBolt(f"bucket {bucket!r} is truncated")
                if root := BUCKET.unpack_from(value)[0]:
                    for begin, end in self._leaves(root):
                        yield _leaf_rows(self._data, begin, end)
                        if on_read:
                            on_read(begin, end)
                else:  # a small bucket is stored inline
                    yield _leaf_rows(value, BUCKET.size, len(value))

    def _bucket_rows(self) -> Iterator[tuple[bytes, bytes]]:
        for begin, end in self._leaves(self._root):
            yield from _leaf_rows(self._data, begin, end, only_buckets=True)

    def _newest_meta(self) -> tuple[int, int]:
        """Return the page size and the root bucket's page of the last transaction."""
        valid = []
        size = META_FIELDS.size + CHECKSUM.size
        for page_bytes in _PAGE_SIZES:
            for begin in (HEAD.size, page_bytes + HEAD.size):
                meta = self._data[begin : begin + size]
                if len(meta) == size and CHECKSUM.unpack(meta[-8:])[0] == checksum(meta[:-8]):
                    magic, version, stored_page_bytes, _, root, *_, transaction = META_FIELDS.unpack(
                        meta[:-8]
                    )
                    if (magic, version, stored_page_bytes) == (MAGIC, VERSION, page_bytes):
                        valid.append((transaction, page_bytes, root))
        if not valid:
            is_packed = is_compressed(self._data[:HEAD_BYTES])
            raise NotBolt(f"it {COMPRESSED}" if is_packed else "it is not an etcd database")
        _, page_bytes, root = max(valid)  # the highest transaction id
        return page_bytes, root

    def _leaves(self, page: int, seen: bytearray | None = None) -> Iterator[tuple[int, int]]:
        """Yield the offsets at which each leaf under a page begins and ends. `seen` detects cycles."""
        begin = page * self.page_bytes
        seen = seen or bytearray(self._end // self.page_bytes)
        if not 0 <= begin <= self._end - self.page_bytes or seen[page]:
            raise NotBolt(f"page {page} is missing")
        seen[page] = True
        number, kind, count, overflow = HEAD.unpack_from(self._data, begin)
        end = begin + (1 + overflow) * self.page_bytes
        if number != page or end > self._end:
            raise NotBolt(f"page {page} is damaged")
        if kind == LEAF:
            yield begin, end
        elif kind == BRANCH:
            for index in range(count):
                at = begin + HEAD.size + index * BRANCH_ELEMENT.size
                if at + BRANCH_ELEMENT.size > end:
                    raise NotBolt(f"page {page} is damaged")
                yield from self._leaves(BRANCH_ELEMENT.unpack_from(self._data, at)[2], seen)
            # Release the pages that were read, or a scan would keep the whole file in this process's memory.
            if hasattr(mmap, "MADV_DONTNEED"):
                self._data.madvise(mmap.MADV_DONTNEED)
        else:
            raise NotBolt(f"page {page} is of kind {kind}")


def _leaf_rows(
    data: mmap.mmap | bytes, begin: int, end: int, only_buckets: bool = False
) -> list[tuple[bytes, bytes]]:
    rows = []
    at, step = begin + HEAD.size, LEAF_ELEMENT.size
    if at > end or (elements_end := at + HEAD.unpack_from(data, begin)[2] * step) > end:
        raise NotBolt("a page is truncated")
    for flags, offset, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(data[at:elements_end]):
        key_at = at + offset
        value_at = key_at + key_bytes
        if (value_end := value_at + value_bytes) > end:
            raise NotBolt("a row extends beyond its page")
        if not only_buckets or flags & IS_BUCKET:
            rows.append((data[key_at:value_at], data[value_at:value_end]))
        at += step
    return rows
