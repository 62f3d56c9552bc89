"""The bbolt file format, used by etcd's database and snapshots (see bbolt's page.go and bucket.go).

A file is a sequence of pages. A page has a header, then fixed-size elements, then the keys and values that
the elements point to. Buckets are B+ trees; the root bucket has one element per bucket. The meta pages, 0 and
1, point to the root bucket. Numbers are little-endian.
"""

from struct import Struct
from typing import Final

PAGE_BYTES: Final = 4096

HEAD: Final = Struct("<QHHI")
"""A page header: page number, page type, element count, and number of overflow pages."""
BRANCH, LEAF, META, FREELIST = 0x01, 0x02, 0x04, 0x10

LEAF_ELEMENT: Final = Struct("<IIII")
"""Flags, the key's offset relative to the element, and the lengths of key and value."""
BRANCH_ELEMENT: Final = Struct("<IIQ")
"""The offset of the child's first key relative to the element, the key's length, and the child's page
number."""
IS_BUCKET: Final = 0x01
"""The flag of an element whose value is a bucket."""
BUCKET: Final = Struct("<QQ")
"""A bucket's root page (0 for an inline bucket, whose page follows in the value), and its sequence number."""

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
META_FIELDS: Final = Struct("<IIIIQQQQQ")
"""Magic number, version, page size, flags, root bucket, freelist page, page count, and last transaction id. A
checksum follows."""
CHECKSUM: Final = Struct("<Q")


def checksum(fields: bytes) -> int:
    """Return the FNV-1a hash of a meta page's fields."""
    value = 0xCBF29CE484222325
    for byte in fields:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFF_FFFF_FFFF_FFFF
    return value
