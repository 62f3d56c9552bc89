"""The journal: a write-ahead log for `log.mdb` that makes changes durable with one write and one sync.

An LMDB commit takes two sequential syncs and rewrites every page on the path to a record. So changes that
must be durable before they are acknowledged go into this file, and into an open LMDB transaction that is
committed once for thousands of them (`raftd.store.log.journaled_database`). The journal then restarts at
offset 0 with the next *generation*. After a crash, the records of the generation stored in the database are
replayed.

Each record starts on a new block, so no write touches acknowledged data. The journal ends at the first
position without a valid record of its generation: a record torn by a power loss was never acknowledged. But
if a valid record follows, the invalid record was once complete, and is reported as corrupt.

A damaged last record cannot be distinguished from a record that a power loss has torn.
"""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from struct import Struct

import google_crc32c

from raftd.store.errors import CorruptRecord
from raftd.store.files.directory import JOURNAL_FILE, refused_on_error, sync_data
from raftd.store.files.file_size import FileSize

BLOCK_BYTES = 4096
_HEAD = Struct(">QQI")
"""Generation, sequence number within it (from 0), body length. A CRC-32C over the header and body follows."""
_CRC = Struct(">I")
_BODY_AT = _HEAD.size + _CRC.size


class Journal:
    """The journal file. Used by one thread at a time."""

    def __init__(self, directory: Path) -> None:
        """Open or create the file. Raises `StoreRefused` if it is truncated."""
        self._path = directory / JOURNAL_FILE
        self._file_size = FileSize(directory, JOURNAL_FILE)
        with refused_on_error(directory):
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(self._path, flags, 0o600)
        self.begin(0)

    def begin(self, generation: int) -> None:
        """Start a generation at offset 0. The database must contain all earlier generations."""
        self._generation = generation
        self._next_record_number = 0
        self.used_bytes = 0

    def append(self, body: bytes) -> None:
        """Append a record; return when it is on disk. Raises OSError."""
        head = _HEAD.pack(self._generation, self._next_record_number, len(body))
        crc = _CRC.pack(google_crc32c.extend(google_crc32c.value(head), body))
        size = _BODY_AT + len(body)
        record = b"".join((head, crc, body, bytes(-size % BLOCK_BYTES)))
        if os.pwrite(self._descriptor, record, self.used_bytes) != len(record):
            raise OSError(errno.ENOSPC, "short write of a record", str(self._path))
        sync_data(self._descriptor)
        self.used_bytes += len(record)
        self._next_record_number += 1

    def sync(self) -> None:
        """Sync what an earlier process has written. Raises OSError."""
        sync_data(self._descriptor)

    def needs_preallocation(self, wanted_bytes: int) -> bool:
        """True if the file has too little preallocated space beyond `wanted_bytes`."""
        return self._file_size.needs_preallocation(wanted_bytes)

    def preallocate(self, wanted_bytes: int) -> None:
        """Extend the file by one step if `needs_preallocation`. Raises OSError."""
        self._file_size.preallocate(wanted_bytes)

    def read(self, generation: int) -> list[bytes]:
        """Return the bodies of this generation's records, in order. Raises `CorruptRecord`, also if the first
        record belongs neither to this generation nor to the previous, already committed one."""
        content = memoryview(self._path.read_bytes())
        bodies: list[bytes] = []
        offset = 0
        while (body := _body_at(content, offset, generation, len(bodies))) is not None:
            bodies.append(body)
            offset += _BODY_AT + len(body)
            offset += -offset % BLOCK_BYTES
        for number in _numbers_from(content, offset, generation):
            if number > len(bodies):
                raise CorruptRecord(JOURNAL_FILE, len(bodies), "it is damaged, and later records exist")
        if offset == 0 and _generation_of(content) not in (generation, generation - 1):
            what = "it does not match log.mdb: put the whole directory back as it was"
            raise CorruptRecord(JOURNAL_FILE, "", what)
        return bodies

    def read_appended(self) -> list[bytes]:
        """Return the bodies that were appended in the current generation. Raises `CorruptRecord`."""
        bodies = self.read(self._generation)
        if len(bodies) != self._next_record_number:
            raise CorruptRecord(JOURNAL_FILE, len(bodies), "it is damaged")
        return bodies

    def first_size_bytes(self) -> int:
        """Return the body size in the file's first header, whatever its generation or validity; 0 if there is
        none."""
        head = os.pread(self._descriptor, _HEAD.size, 0)
        _, _, size = _HEAD.unpack(head) if len(head) == _HEAD.size else (0, 0, 0)
        return int(size)

    def close(self) -> None:
        os.close(self._descriptor)
        self._file_size.close()


def _generation_of(content: memoryview) -> int | None:
    """Return the generation in the first header, whether or not the record is valid."""
    return _HEAD.unpack_from(content)[0] if len(content) >= _HEAD.size else None


def _body_at(content: memoryview, offset: int, generation: int, number: int) -> bytes | None:
    """Return the body at `offset` if it is a valid record with this generation and number."""
    if offset + _BODY_AT > len(content):
        return None
    head = content[offset : offset + _HEAD.size]
    found_generation, found_number, size = _HEAD.unpack(head)
    if (found_generation, found_number) != (generation, number):
        return None
    body = bytes(content[offset + _BODY_AT : offset + _BODY_AT + size])
    (crc,) = _CRC.unpack_from(content, offset + _HEAD.size)
    return body if google_crc32c.extend(google_crc32c.value(bytes(head)), body) == crc else None


def _numbers_from(content: memoryview, offset: int, generation: int) -> Iterator[int]:
    """Yield the numbers of all valid records of this generation from `offset` on."""
    for block in range(offset, len(content) - _HEAD.size, BLOCK_BYTES):
        found, number, _ = _HEAD.unpack_from(content, block)
        if found == generation and _body_at(content, block, generation, number) is not None:
            yield number
