"""Writes a bbolt file in a single pass, bucket by bucket, from sorted rows."""

from collections.abc import Iterable, Mapping
from typing import BinaryIO, Final

from raftd.shared.bolt.layout import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    CHECKSUM,
    FREELIST,
    HEAD,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META,
    META_FIELDS,
    PAGE_BYTES,
    VERSION,
    checksum,
)

_META_PAGES: Final = 2
_FREELIST_PAGE: Final = 2
_TRANSACTION: Final = 1
PENDING_LEAVES_MAX: Final = 8192
"""Once this many leaves have been written, their branch pages are written too, so that the list of leaves
need not be kept in memory."""

Child = tuple[bytes, int]
"""A page's first key and its page number."""


def write_bolt(file: BinaryIO, buckets: Mapping[bytes, Iterable[tuple[bytes, bytes]]]) -> int:
    """Write a file with these buckets, whose rows must be sorted by key. Return the file's size."""
    writer = _Writer(file)
    roots = {name: writer.bucket(rows) for name, rows in sorted(buckets.items())}
    root = writer.leaf([(name, BUCKET.pack(page, 0)) for name, page in roots.items()], IS_BUCKET)
    return writer.finish(root)


class _Writer:
    """Appends pages to the file. The first pages are left blank until `finish` knows their content."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._pages = _FREELIST_PAGE + 1
        """The number of pages written so far, which is also the next page number."""
        file.write(bytes(self._pages * PAGE_BYTES))

    def bucket(self, rows: Iterable[tuple[bytes, bytes]]) -> int:
        """Write a bucket and return its root page."""
        children: list[Child] = []
        parents: list[Child] = []
        pending: list[tuple[bytes, bytes]] = []
        size_bytes = HEAD.size
        for key, value in rows:
            row_bytes = LEAF_ELEMENT.size + len(key) + len(value)
            if pending and size_bytes + row_bytes > PAGE_BYTES:
                if len(children) == PENDING_LEAVES_MAX:
                    parents += self._branches(children)
                    children = []
                children.append((pending[0][0], self.leaf(pending)))
                pending, size_bytes = [], HEAD.size
            pending.append((key, value))
            size_bytes += row_bytes
        children.append((pending[0][0] if pending else b"", self.leaf(pending)))
        if parents:
            children = parents + self._branches(children)
        while len(children) > 1:
            children = self._branches(children)
        return children[0][1]

    def leaf(self, rows: list[tuple[bytes, bytes]], flags: int = 0) -> int:
        """Write a page with these rows and return its number."""
        elements = []
        content_at = LEAF_ELEMENT.size * len(rows)
        for number, (key, value) in enumerate(rows):
            offset = content_at - LEAF_ELEMENT.size * number
            elements.append(LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
            content_at += len(key) + len(value)
        return self._page(LEAF, len(rows), [*elements, *(part for row in rows for part in row)])

    def _branches(self, children: list[Child]) -> list[Child]:
        """Write one level of branch pages above `children`, and return those pages."""
        parents: list[Child] = []
        pending: list[Child] = []
        size_bytes = HEAD.size
        for child in children:
            child_bytes = BRANCH_ELEMENT.size + len(child[0])
            # bbolt cannot rebalance a branch with a single child. So the last child never starts a new page:
            # it joins the previous children, even if their page then overflows.
            if len(pending) > 1 and size_bytes + child_bytes > PAGE_BYTES and child is not children[-1]:
                parents.append((pending[0][0], self._branch(pending)))
                pending, size_bytes = [], HEAD.size
            pending.append(child)
            size_bytes += child_bytes
        parents.append((pending[0][0], self._branch(pending)))
        return parents

    def _branch(self, children: list[Child]) -> int:
        elements = []
        content_at = BRANCH_ELEMENT.size * len(children)
        for number, (key, page) in enumerate(children):
            elements.append(BRANCH_ELEMENT.pack(content_at - BRANCH_ELEMENT.size * number, len(key), page))
            content_at += len(key)
        return self._page(BRANCH, len(children), [*elements, *(key for key, _ in children)])

    def _page(self, kind: int, count: int, parts: list[bytes]) -> int:
        content = b"".join(parts)
        pages = -(-(HEAD.size + len(content)) // PAGE_BYTES)
        number = self._pages
        self._file.write(HEAD.pack(number, kind, count, pages - 1))
        self._file.write(content)
        self._file.write(bytes(pages * PAGE_BYTES - HEAD.size - len(content)))
        self._pages += pages
        return number

    def finish(self, root: int) -> int:
        """Write the meta pages and the empty freelist, and return the file's size."""
        fields = META_FIELDS.pack(
            MAGIC, VERSION, PAGE_BYTES, 0, root, 0, _FREELIST_PAGE, self._pages, _TRANSACTION
        )
        meta = fields + CHECKSUM.pack(checksum(fields))
        self._file.seek(0)
        for number in range(_META_PAGES):
            self._file.write((HEAD.pack(number, META, 0, 0) + meta).ljust(PAGE_BYTES, b"\0"))
        self._file.write(HEAD.pack(_FREELIST_PAGE, FREELIST, 0, 0))
        self._file.seek(0, 2)
        return self._pages * PAGE_BYTES
