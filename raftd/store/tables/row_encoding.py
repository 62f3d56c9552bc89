"""The encoding of the state machine's rows in LMDB: the value in msgpack, then a CRC-32C over value and key.

LMDB has no checksums. The CRC is verified on every read, so a flipped bit is reported and never served.
"""

import struct
from collections.abc import Sequence
from operator import add, itemgetter
from typing import Any, Final

import google_crc32c

from raftd.shared.encoding.msgpack_packer import packer, unpack
from raftd.store.errors import CorruptRecord

MAX_UNPACK_BYTES: Final = 1 << 20
"""Unpacking more in one call would hold the GIL for too long."""
_CRC: Final = struct.Struct(">I")
_ARRAY: Final = struct.Struct(">BI")
_without_crc = itemgetter(slice(0, -_CRC.size))
_crc_bytes = itemgetter(slice(-_CRC.size, None))


def encode_rows(keys: Sequence[bytes], values: Sequence[Any]) -> tuple[list[bytes], list[int]]:
    """Return the records of many rows, and their CRCs. Works column by column, so that the loops run in C."""
    packed = list(map(packer(), values))
    crcs = list(map(google_crc32c.extend, map(google_crc32c.value, packed), keys, strict=True))
    return list(map(add, packed, map(_CRC.pack, crcs), strict=True)), crcs


def decode_row(table: str, key: bytes, record: bytes) -> Any:
    """Return the value in a record. Raises CorruptRecord."""
    packed = record[: -_CRC.size]
    if len(record) <= _CRC.size or google_crc32c.value(packed + key) != crc_of(record):
        raise CorruptRecord(table, key.hex(), "its checksum does not match")
    return unpack(packed)


def decode_rows(table: str, keys: Sequence[bytes], records: Sequence[bytes]) -> list[Any]:
    """Return the values in many records, column by column. Raises CorruptRecord."""
    return decode_rows_with_crcs(table, keys, records)[0]


def decode_rows_with_crcs(
    table: str, keys: Sequence[bytes], records: Sequence[bytes]
) -> tuple[list[Any], Sequence[int]]:
    """Return the values in many records, and the records' CRCs. Raises CorruptRecord."""
    packed = list(map(_without_crc, records))
    crcs = _checked_crcs(table, keys, packed, records)
    if sum(map(len, packed)) > MAX_UNPACK_BYTES:
        return list(map(unpack, packed)), crcs
    # Decode all values as one msgpack array, whose elements are simply concatenated.
    return list(unpack(_ARRAY.pack(0xDD, len(packed)) + b"".join(packed))), crcs


def checked_crcs(table: str, keys: Sequence[bytes], records: Sequence[bytes]) -> Sequence[int]:
    """Verify many records and return their CRCs. Raises CorruptRecord."""
    return _checked_crcs(table, keys, list(map(_without_crc, records)), records)


def _checked_crcs(
    table: str, keys: Sequence[bytes], packed: Sequence[bytes], records: Sequence[bytes]
) -> Sequence[int]:
    crcs = list(map(google_crc32c.value, map(add, packed, keys, strict=True)))
    if struct.pack(f">{len(keys)}I", *crcs) != b"".join(map(_crc_bytes, records)):
        for key, record in zip(keys, records, strict=True):
            decode_row(table, key, record)
    return crcs


def columns[T](rows: Sequence[tuple[bytes, T]]) -> tuple[Sequence[bytes], Sequence[T]]:
    """Split rows into a sequence of keys and a sequence of records or values."""
    if not rows:
        return (), ()
    keys, records = zip(*rows, strict=True)
    return keys, records


def crcs_of(records: Sequence[bytes]) -> tuple[int, ...]:
    """Return the stored CRC of each record."""
    return struct.unpack(f">{len(records)}I", b"".join(map(_crc_bytes, records)))


def crc_of(record: bytes) -> int:
    """Return the CRC stored at the end of a record, which is part of the table checksum."""
    return int.from_bytes(record[-_CRC.size :], "big")
