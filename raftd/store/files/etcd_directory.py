"""Recognizes a data directory that `etcdutl snapshot restore` has written and no etcd has used.

Only in that state does etcd's database hold all the data. Once etcd has run, its write-ahead log may have
newer writes.
"""

import json
from pathlib import Path
from typing import Final

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from raftd.shared.existence import file_exists

ETCD_DIRECTORY: Final = "member"
IMPORTED_DIRECTORY: Final = "member.imported"
"""etcd's directory is renamed to this after its import, so that etcd no longer finds it."""
ETCD_DATABASE: Final = "snap/db"

_FIRST_LOG: Final = "0000000000000000-0000000000000000.wal"
_LOG_BYTES_MAX: Final = 1 << 20
"""An upper bound on the log of a restored directory, which has only one entry for each member."""
_ENTRY, _STATE, _SNAPSHOT = 2, 3, 5
"""Three of the record types of etcd's write-ahead log."""
_PATH_TO_MEMBER: Final = (3, 4, 4)
"""The protobuf fields that lead from a record through its entry and configuration change to a member's
JSON."""


def is_fresh_restore(member: Path) -> bool:
    """True if etcd's directory `member` is as a restore leaves it: its log has exactly one hard state,
    followed only by the snapshot's record. Raises OSError."""
    if not (file_exists(member / "wal" / _FIRST_LOG) and file_exists(member / ETCD_DATABASE)):
        return False
    if [log.name for log in (member / "wal").iterdir() if log.suffix == ".wal"] != [_FIRST_LOG]:
        return False
    types = [_type_of(record) for record in _records(member)]
    return types.count(_STATE) == 1 and types[-2:] == [_STATE, _SNAPSHOT]


def restored_members(member: Path) -> list[tuple[str, str]]:
    """Return the name and each peer URL of the members that a fresh restore was given. They are taken from
    the log, because etcd 3.4 leaves the old cluster's members in the database. Raises OSError or
    ValueError."""
    members = []
    try:
        for record in _records(member):
            if _type_of(record) == _ENTRY:
                for number in _PATH_TO_MEMBER:
                    fields = UnknownFieldSet(Empty.FromString(record))
                    record = {fields[at].field_number: fields[at].data for at in range(len(fields))}[number]
                added = json.loads(record)
                members += [(added["name"], url) for url in added["peerURLs"]]
    except (DecodeError, KeyError, TypeError) as error:
        raise ValueError(f"an entry names no member ({error})") from None
    return members


def _type_of(record: bytes) -> int:
    return int.from_bytes(record[1:2], "big")  # the value of its first protobuf field


def _records(member: Path) -> list[bytes]:
    """Return the records of the first log file; none if the file has more content than a restore could have
    written."""
    with (member / "wal" / _FIRST_LOG).open("rb") as file:
        log = file.read(_LOG_BYTES_MAX)
    records: list[bytes] = []
    at = 0
    while at + 10 <= len(log):
        # A frame has 7 bytes of length, and a byte with the length of its padding. The file is preallocated.
        size_bytes, padding_bytes = int.from_bytes(log[at : at + 7], "little"), log[at + 7] & 7
        if not size_bytes:
            return records
        records.append(log[at + 8 : at + 8 + size_bytes])
        at += 8 + size_bytes + padding_bytes
    return records if at == len(log) < _LOG_BYTES_MAX else []
