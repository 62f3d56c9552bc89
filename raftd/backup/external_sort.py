"""An external merge sort, for more records than fit into memory.

It writes sorted runs in blocks, reads the blocks of all runs in the order of their first records, and yields
whatever precedes the next block. Sorting in SQLite took over a third of a restore's time.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import IO, Final, NamedTuple

from raftd.shared.bulk import in_batches
from raftd.shared.encoding.msgpack_packer import pack, unpack

RUN_BYTES: Final = 16 << 20
"""The memory for the records that are sorted at once."""
BLOCKS_PER_RUN: Final = 512
"""The merge holds up to two blocks of each run: as much as one run for every 4 GiB of records."""
_OBJECT_BYTES: Final = 48
"""What Python adds to a record."""


class _Block(NamedTuple):
    first_record: bytes
    offset: int
    size_bytes: int


class ExternalSort:
    """Sorts byte strings in `file`, an empty temporary one. Methods block, and may raise OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._run: list[bytes] = []
        self._run_bytes = self._runs = 0
        self._blocks: list[_Block] = []

    def add(self, records: list[bytes]) -> None:
        self._run += records
        self._run_bytes += sum(map(len, records)) + _OBJECT_BYTES * len(records)
        if self._run_bytes >= RUN_BYTES:
            self._write_run()

    def sorted(self) -> Iterator[bytes]:
        """Yield all records in ascending order, and then close the file, which frees its space."""
        self._write_run()
        merged: list[bytes] = []
        for blocks in in_batches(sorted(self._blocks), self._runs):
            # No unread block has a lower record than this one.
            complete = bisect_left(merged, blocks[0].first_record)
            yield from merged[:complete]
            del merged[:complete]
            for block in blocks:
                self._file.seek(block.offset)
                merged += unpack(self._file.read(block.size_bytes))
            merged.sort()
        self._file.close()
        yield from merged

    def _write_run(self) -> None:
        self._run.sort()
        for records in in_batches(self._run, len(self._run) // BLOCKS_PER_RUN + 1):
            self._blocks.append(_Block(records[0], self._file.tell(), self._file.write(pack(records))))
        self._run, self._run_bytes = [], 0
        self._runs += 1
