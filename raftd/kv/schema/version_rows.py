"""The rows of table `revisions`: each version of a key as etcd's KeyValue, ready to be sent.

    revision key = revision (8 bytes) + sub-revision (8 bytes)
    row          = revision key of the previous version (zeros: none) + kind (1 byte) + serialized KeyValue

A tombstone's KeyValue holds only key and `mod_revision`, as watchers see it. So the reply to a range is a
concatenation of slices of rows, and needs no object per key.
"""

from collections.abc import Sequence
from operator import itemgetter
from struct import Struct
from typing import Final

from raftd.shared.pb import kv_pb2

REVISIONS: Final = "revisions"
NO_REVISION_KEY: Final = bytes(16)
UPDATED, CREATED, DELETED = 0, 1, 2
"""The kinds of change."""

_CHANGE_AT: Final = 16
_KEY_VALUE_AT: Final = 17
_REVISION_KEY: Final = Struct(">QQ")
revision_key_of: Final = _REVISION_KEY.pack
"""Encode a revision and a sub-revision as a revision key, which sorts like the pair."""
main_and_sub: Final = _REVISION_KEY.unpack

KeyRow = tuple[int, int, int, int, int]
"""A row of table `keys`, the metadata of a live version: create revision, mod revision, mod sub-revision,
version, lease."""


def live_revision_keys(key_rows: Sequence[KeyRow]) -> list[bytes]:
    """Return the revision keys of live versions."""
    return [revision_key_of(revision, sub) for _, revision, sub, _, _ in key_rows]


def live_revision_key(live: KeyRow) -> bytes:
    """Return the revision key of a live version."""
    _, revision, sub, _, _ = live
    return revision_key_of(revision, sub)


key_value_of: Final = itemgetter(slice(_KEY_VALUE_AT, None))
"""Return the serialized KeyValue of a row."""
previous_of: Final = itemgetter(slice(0, _CHANGE_AT))
"""Return the revision key of a row's previous version; NO_REVISION_KEY if there is none."""
change_of: Final = itemgetter(_CHANGE_AT)

_SHORT_VARINTS: Final = [
    bytes((low,)) if low < 0x80 else bytes((low & 0x7F | 0x80, low >> 7)) for low in range(1 << 14)
]
"""Varints of numbers of up to 14 bits."""
_VARINT_STARTS: Final = [bytes((low & 0x7F | 0x80, low >> 7 | 0x80)) for low in range(1 << 14)]
"""The first two bytes of the varints of larger numbers."""


_LOW_14_BITS: Final = (1 << 14) - 1


def varint(value: int) -> bytes:
    """Encode a non-negative number as protobuf does. A put needs five varints, so this uses lookup tables.
    `raftd.shared.encoding.protobuf_wire.varint` has no tables, because building them would slow the command
    line's start."""
    if value < 1 << 14:
        return _SHORT_VARINTS[value]
    return _VARINT_STARTS[value & _LOW_14_BITS] + varint(value >> 14)


def put_row(
    previous: bytes, key: bytes, value: bytes, create_revision: int, revision: int, version: int, lease: int
) -> bytes:
    """Return the row of a put. Its KeyValue is what protobuf would encode, in two thirds of the time."""
    return b"%b%c\x0a%b%b\x10%b\x18%b\x20%b%b%b" % (
        previous,
        CREATED if version == 1 else UPDATED,
        varint(len(key)),
        key,
        varint(create_revision),
        varint(revision),
        varint(version),
        b"\x2a%b%b" % (varint(len(value)), value) if value else b"",
        _lease_field(lease),
    )


def _lease_field(lease: int) -> bytes:
    return b"\x30" + varint(lease & UNSIGNED) if lease else b""


_TOMBSTONE_START: Final = bytes((DELETED,)) + b"\x0a"


def delete_rows(previous: Sequence[bytes], keys: Sequence[bytes], revisions: Sequence[int]) -> list[bytes]:
    """Return the tombstone rows of deletes."""
    mod_revisions = {revision: b"\x18" + varint(revision) for revision in set(revisions)}
    start_by_key_size = {size: _TOMBSTONE_START + varint(size) for size in set(map(len, keys))}
    return [
        b"".join((revision_key, start_by_key_size[len(key)], key, mod_revisions[revision]))
        for revision_key, key, revision in zip(previous, keys, revisions, strict=True)
    ]


UNSIGNED: Final = (1 << 64) - 1
"""protobuf encodes a negative number as its 64-bit two's complement."""


def without_values(keys: Sequence[bytes], key_rows: Sequence[KeyRow]) -> list[bytes]:
    """Return serialized KeyValues without values, built from the rows in `keys`."""
    return [
        b"\x0a%b%b\x10%b\x18%b\x20%b%b"
        % (
            varint(len(key)),
            key,
            varint(create_revision),
            varint(revision),
            varint(version),
            _lease_field(lease),
        )
        for key, (create_revision, revision, _, version, lease) in zip(keys, key_rows, strict=True)
    ]


def key_value_bytes(row: bytes) -> int:
    """Return the size of a row's serialized KeyValue."""
    return len(row) - _KEY_VALUE_AT


def key_of(row: bytes) -> bytes:
    """Return the key of a row. It is empty for the marker row that etcd's `--bump-revision` writes, which has
    no KeyValue."""
    begin = _KEY_VALUE_AT + 1  # the key's length, a varint, follows the tag of its field
    try:
        size = row[begin]
    except IndexError:
        return b""
    if size < 0x80:
        return row[begin + 1 : begin + 1 + size]
    shift = 0
    size = 0
    while row[begin] & 0x80:
        size |= (row[begin] & 0x7F) << shift
        begin, shift = begin + 1, shift + 7
    size |= row[begin] << shift
    return row[begin + 1 : begin + 1 + size]


def deleted_key_value(row: bytes) -> bytes:
    """Return the KeyValue that etcd stores as a tombstone: only the key."""
    key = key_of(row)
    return b"\x0a%b%b" % (varint(len(key)), key)


def parsed(row: bytes) -> kv_pb2.KeyValue:
    """Return the KeyValue of a row as an object."""
    return kv_pb2.KeyValue.FromString(row[_KEY_VALUE_AT:])


def size_bytes(row: bytes) -> int:
    """Return the size of a version's key and value."""
    key_value = parsed(row)
    return len(key_value.key) + len(key_value.value)


def in_reply(key_values: Sequence[bytes]) -> list[bytes]:
    """Encode serialized KeyValues as elements of `RangeResponse.kvs`."""
    return [b"\x12" + varint(len(key_value)) + key_value for key_value in key_values]


class Version:
    """A key's latest version. If the key does not exist all numbers are 0, except that after a delete
    `mod_revision` is that of the delete."""

    __slots__ = ("create_revision", "lease", "mod_revision", "value", "version")

    def __init__(
        self,
        create_revision: int = 0,
        mod_revision: int = 0,
        version: int = 0,
        value: bytes = b"",
        lease: int = 0,
    ) -> None:
        self.create_revision = create_revision
        self.mod_revision = mod_revision
        self.version = version
        self.value = value
        self.lease = lease

    def key_value(self, key: bytes) -> bytes:
        """Return the serialized KeyValue."""
        row = put_row(
            NO_REVISION_KEY,
            key,
            self.value,
            self.create_revision,
            self.mod_revision,
            self.version,
            self.lease,
        )
        key_value: bytes = key_value_of(row)
        return key_value


def version_of(key_value: kv_pb2.KeyValue) -> Version:
    return Version(
        key_value.create_revision,
        key_value.mod_revision,
        key_value.version,
        key_value.value,
        key_value.lease,
    )
