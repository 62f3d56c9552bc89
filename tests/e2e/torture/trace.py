"""What a process did to its data directory, call by call, as `hardware.c` writes it."""

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

_HEAD = Struct("=4q")


class Kind(IntEnum):
    CREATE = 0
    WRITE = 1
    TRUNCATE = 2
    SYNC = 3
    SYNC_LAST_WRITE = 4
    """The end of a write with O_DSYNC, which does nothing for the rest of the file."""
    RENAME = 5
    UNLINK = 6
    REMARK = 7
    """Written by the process itself."""


class Record(NamedTuple):
    """`name` is empty for the directory. `data` is the new name of RENAME, `offset` the size of TRUNCATE."""

    kind: Kind
    name: str = ""
    offset: int = 0
    data: bytes = b""

    def packed(self) -> bytes:
        name = self.name.encode()
        return _HEAD.pack(self.kind, self.offset, len(name), len(self.data)) + name + self.data


def parse(content: bytes) -> Iterator[Record]:
    """Yield all whole records: a SIGKILL may have cut the last one short."""
    end = 0
    while (name_at := end + _HEAD.size) <= len(content):
        kind, offset, name_size, data_size = _HEAD.unpack_from(content, end)
        data_at = name_at + name_size
        end = data_at + data_size
        if end <= len(content):
            yield Record(Kind(kind), content[name_at:data_at].decode(), offset, content[data_at:end])
