"""The encoding of records in the tables `meta` and `log`: msgpack arrays with a format version and a CRC.

LMDB 0.9 has no checksums of its own. A `meta` record is `[format, fields …, crc]`; its CRC also covers the
key, which exposes a record stored under the wrong key. A `log` record is `[format, kind, term, index,
payload, crc]`; its CRC also covers the previous record's CRC, so a valid record from a different history
breaks the chain. Every format version keeps the version first and the CRC last. This module does no I/O.
"""

import struct
from typing import Any
from zlib import crc32

import msgpack

from raftd.core.messages import Entry, EntryKind
from raftd.shared.encoding.msgpack_packer import pack
from raftd.store.errors import CorruptRecord, StoreRefused

FORMAT = 5
"""The format version of the whole directory. Format 1 kept log and data in one file, format 2 used different
table checksums, format 3 had no journal, and format 4 stored commands and results individually."""

LOG_START_CRC = 0
"""The predecessor CRC used for the entry at index 1."""

_CHAINED = struct.Struct(">IBBQQ")
"""What an entry's CRC covers besides the payload: the predecessor's CRC, format, kind, index and term."""
_INDEX = struct.Struct(">Q")
_KINDS = {kind.value: kind for kind in EntryKind}


def log_key(index: int) -> bytes:
    """Return the key of an entry: big-endian, so that keys sort in log order."""
    return _INDEX.pack(index)


def log_index(key: bytes) -> int:
    if len(key) != _INDEX.size:
        raise CorruptRecord("log", repr(key), "the key is not an index")
    index: int = _INDEX.unpack(key)[0]
    return index


def seal(key: bytes, fields: list[Any]) -> bytes:
    """Encode a `meta` record for this key, with format version and CRC."""
    body = [FORMAT, *fields]
    sealed: bytes = pack([*body, crc32(pack(body), crc32(key))])
    return sealed


def unseal(key: bytes, sealed: bytes | None, field_count: int) -> list[Any]:
    """Verify and decode a `meta` record. Raises `CorruptRecord`, or `StoreRefused` for another format
    version."""
    name = key.decode()
    if sealed is None:
        raise CorruptRecord("meta", name, "it is missing")
    record = _unpack("meta", name, sealed)
    if len(record) < 2 or record[-1] != crc32(msgpack.packb(record[:-1]), crc32(key)):
        raise CorruptRecord("meta", name, "the checksum does not match")
    check_format(record[0])
    fields = record[1:-1]
    if len(fields) != field_count:
        raise CorruptRecord("meta", name, f"{len(fields)} fields instead of {field_count}")
    return fields


def check_format(version: Any) -> None:
    """Refuse data of another format version. Call this only after the checksum has been verified."""
    if version != FORMAT:
        raise StoreRefused(
            f"the data has format version {version!r}, but this program reads version {FORMAT}: use the "
            "release that wrote it"
        )


def chained_crc(predecessor_crc: int, entry: Entry) -> int:
    """Return an entry's CRC, which covers its predecessor's CRC, its index and term, and its content."""
    head = _CHAINED.pack(predecessor_crc, FORMAT, entry.kind, entry.index, entry.term)
    return crc32(entry.payload, crc32(head))


def encode_entry(predecessor_crc: int, entry: Entry) -> tuple[bytes, int]:
    """Return the record of an entry, and its CRC."""
    crc = chained_crc(predecessor_crc, entry)
    record: bytes = pack((FORMAT, int(entry.kind), entry.term, entry.index, entry.payload, crc))
    return record, crc


def decode_entry(index: int, predecessor_crc: int, record: bytes | None) -> tuple[Entry, int]:
    """Return the entry at `index` and its CRC. Raises `CorruptRecord` if it is corrupt or does not chain to
    its predecessor."""
    if record is None:
        raise CorruptRecord("log", index, "it is missing")
    version, kind, term, stored_index, payload, crc = _log_fields(index, record)
    if stored_index != index:
        raise CorruptRecord("log", index, f"it is the record of index {stored_index}")
    try:
        head = _CHAINED.pack(predecessor_crc, version, kind, index, term)
    except struct.error as error:
        raise CorruptRecord("log", index, f"a number is out of range ({error})") from error
    if crc32(payload, crc32(head)) != crc:
        raise CorruptRecord("log", index, "the checksum does not match")
    check_format(version)
    known = _KINDS.get(kind)
    if known is None:
        raise StoreRefused(f"log entry {index} is of kind {kind}, which this program does not know")
    return Entry(index, term, known, payload), crc


def stored_crc(index: int, record: bytes | None) -> int:
    """Return the CRC stored in the record at `index`, without verifying it. The next record chains to it."""
    if record is None:
        raise CorruptRecord("log", index, "it is missing")
    *_, crc = _log_fields(index, record)
    return int(crc)


def stored_term(index: int, record: bytes) -> int:
    """Return the term of the record at `index`, unchecked."""
    _, _, term, *_ = _log_fields(index, record)
    return int(term)


def _log_fields(index: int, record: bytes) -> list[Any]:
    fields = _unpack("log", index, record)
    types = [type(field) for field in fields]
    if types != [int, int, int, int, bytes, int]:
        raise CorruptRecord("log", index, "it is not a log record")
    *_, crc = fields
    if not 0 <= crc < 1 << 32:
        raise CorruptRecord("log", index, "the checksum is out of range")
    return fields


def _unpack(table: str, index: int | str, record: bytes) -> list[Any]:
    try:
        fields = msgpack.unpackb(record)
    except ValueError as error:
        raise CorruptRecord(table, index, f"it is not msgpack ({type(error).__name__})") from error
    if not isinstance(fields, list):
        raise CorruptRecord(table, index, "it is not an array")
    return fields
