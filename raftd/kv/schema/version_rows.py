"""The rows of table `revisions`: each version of a key as etcd's KeyValue, ready to be sent.

    row = place of the key's version before (16 bytes; zeros: none) + change (1 byte) + serialized KeyValue

The KeyValue of a delete has key and `mod_revision` only, as watchers see it. So a reply to a range is a
concatenation of parts of rows, and costs no object for each key. A row is found under its own *place*: main
revision and sub-revision.
"""

from collections.abc import Sequence
from operator import itemgetter
from struct import Struct
from typing import Final

from raftd.shared.pb import kv_pb2

REVISIONS: Final = "revisions"
NO_PLACE: Final = bytes(16)
UPDATED, CREATED, DELETED = 0, 1, 2
"""The changes."""
assert DELETED == 2, "as in `delete_rows`"

_CHANGE_AT: Final = 16
_KEY_VALUE_AT: Final = 17
_PLACE: Final = Struct(">QQ")
place_of: Final = _PLACE.pack
"""Return the place of a main revision and a sub-revision: their order is that of the places."""
main_and_sub: Final = _PLACE.unpack

Live = tuple[int, int, int, int, int]
"""A row of table `keys`: create revision, mod revision, mod sub-revision, version, lease."""


def places_in(lives: Sequence[Live]) -> list[bytes]:
    """Return the places of live versions."""
    return [place_of(main, sub) for _, main, sub, _, _ in lives]


def place_in(live: Live) -> bytes:
    """Return the place of a live version, which its row in `keys` names."""
    _, main, sub, _, _ = live
    return place_of(main, sub)


key_value_of: Final = itemgetter(slice(_KEY_VALUE_AT, None))
"""Return the serialized KeyValue of a row."""
previous_of: Final = itemgetter(slice(0, _CHANGE_AT))
"""Return the place of the key's version before; NO_PLACE if there was none."""
change_of: Final = itemgetter(_CHANGE_AT)

_SHORT: Final = [
    bytes((low,)) if low < 0x80 else bytes((low & 0x7F | 0x80, low >> 7)) for low in range(1 << 14)
]
"""Varints of numbers of up to 14 bits."""
_LOW: Final = [bytes((low & 0x7F | 0x80, low >> 7 | 0x80)) for low in range(1 << 14)]
"""The first two bytes of longer ones."""


_MASK: Final = (1 << 14) - 1


def varint(value: int) -> bytes:
    """Return the protobuf encoding of a number that is not negative. A put needs five of them, so they come
    from tables, which `raftd.shared.encoding.protobuf_wire.varint` does without: a command line would wait
    for them."""
    if value < 1 << 14:
        return _SHORT[value]
    return _LOW[value & _MASK] + varint(value >> 14)


def put_row(
    previous: bytes, key: bytes, value: bytes, create_revision: int, revision: int, version: int, lease: int
) -> bytes:
    """Return the row of a put. Its KeyValue is what protobuf would make of these fields, in two thirds of
    the time."""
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
    return b"\x30" + varint(lease & _UNSIGNED) if lease else b""


_DELETION: Final = bytes((DELETED,)) + b"\x0a"


def delete_rows(previous: Sequence[bytes], keys: Sequence[bytes], revisions: Sequence[int]) -> list[bytes]:
    """Return the rows of deletes."""
    mod_revisions = {revision: b"\x18" + varint(revision) for revision in set(revisions)}
    begins = {size: _DELETION + varint(size) for size in set(map(len, keys))}
    return [
        b"".join((place, begins[len(key)], key, mod_revisions[revision]))
        for place, key, revision in zip(previous, keys, revisions, strict=True)
    ]


_UNSIGNED: Final = (1 << 64) - 1
"""Protobuf writes a negative number as this many bits."""


def without_values(keys: Sequence[bytes], lives: Sequence[Live]) -> list[bytes]:
    """Return serialized KeyValues that have everything but the value; `lives` are the rows in `keys`."""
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
        for key, (create_revision, revision, _, version, lease) in zip(keys, lives, strict=True)
    ]


def key_of(row: bytes) -> bytes:
    """Return the key of a row. It is empty in the row without a KeyValue with which etcd's `--bump-revision`
    marks the new revision."""
    begin = _KEY_VALUE_AT + 1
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
    """Return the KeyValue that etcd stores for a delete: it has the key only."""
    key = key_of(row)
    return b"\x0a%b%b" % (varint(len(key)), key)


def parsed(row: bytes) -> kv_pb2.KeyValue:
    """Return the KeyValue of a row as an object."""
    return kv_pb2.KeyValue.FromString(row[_KEY_VALUE_AT:])


def size_bytes(row: bytes) -> int:
    """Return the bytes of the version's key and value."""
    key_value = parsed(row)
    return len(key_value.key) + len(key_value.value)


def in_reply(key_values: Sequence[bytes]) -> list[bytes]:
    """Return serialized KeyValues as elements of `RangeResponse.kvs`."""
    return [b"\x12" + varint(len(key_value)) + key_value for key_value in key_values]


class Version:
    """The live version of a key. All numbers are 0 if there is none; after a deletion `mod_revision` is that
    of the deletion."""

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
            NO_PLACE, key, self.value, self.create_revision, self.mod_revision, self.version, self.lease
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
