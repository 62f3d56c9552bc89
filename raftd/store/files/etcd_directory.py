"""Recognizes a data directory that `etcdutl snapshot restore` has written and no etcd has used.

Only then does its database hold all the data. Once etcd has run, its write-ahead log may have newer writes.
"""

from pathlib import Path
from typing import Final

ETCD_DIRECTORY: Final = "member"
IMPORTED_DIRECTORY: Final = "member.imported"
"""The name of etcd's directory after its import, under which etcd no longer finds it."""
ETCD_DATABASE: Final = "snap/db"

_FIRST_LOG: Final = "0000000000000000-0000000000000000.wal"
_LOG_BYTES_MAX: Final = 1 << 20
"""More than the log of a restored directory takes: it has one entry for each member."""
_STATE, _SNAPSHOT = 3, 5
"""Two of the record types of etcd's write-ahead log."""


def is_fresh_restore(member: Path) -> bool:
    """True if etcd's directory `member` is as a restore leaves it: its log has one hard state, which only the
    snapshot's record follows. Raises OSError."""
    logs = list((member / "wal").glob("*.wal"))
    if [log.name for log in logs] != [_FIRST_LOG] or not (member / ETCD_DATABASE).is_file():
        return False
    with logs[0].open("rb") as file:
        types = _record_types(file.read(_LOG_BYTES_MAX))
    return types.count(_STATE) == 1 and types[-2:] == [_STATE, _SNAPSHOT]


def _record_types(log: bytes) -> list[int]:
    """Return the types of a log's records; none if the log continues beyond these bytes."""
    types: list[int] = []
    at = 0
    while at + 10 <= len(log):
        # A frame has 7 bytes of length, and a byte with the length of its padding. The file is preallocated.
        size_bytes, padding_bytes = int.from_bytes(log[at : at + 7], "little"), log[at + 7] & 7
        if not size_bytes:
            return types
        types.append(log[at + 9])  # the value of the record's first protobuf field
        at += 8 + size_bytes + padding_bytes
    return types if at == len(log) < _LOG_BYTES_MAX else []
