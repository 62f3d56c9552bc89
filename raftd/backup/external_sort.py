"""An external merge sort, for more records than fit into memory.

The sort writes sorted runs to a file, in blocks. The merge reads the blocks of all runs in the order of their
first records, and yields the records that sort before the next unread block. This replaces sorting in SQLite,
which took over a third of a restore's time.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import IO, Final, NamedTuple

from raftd.shared.bulk import in_batches
from raftd.shared.encoding.msgpack_packer import pack, unpack

RUN_BYTES: Final = 16 << 20
"""The memory limit for one run, which is the set of records that are sorted at once."""
BLOCKS_PER_RUN: Final = 512
"""The merge keeps up to two blocks of each run in memory, which adds up to `RUN_BYTES` for every 4 GiB of
records."""
_OBJECT_BYTES: Final = 48
"""Python's memory overhead for each record."""


class _Block(NamedTuple):
    first_record: bytes
    offset: int
    size_bytes: int


class ExternalSort:
    """Sorts byte strings using `file`, an empty temporary file. Methods block, and may raise OSError."""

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
            # No unread block contains a record lower than the first record of these blocks.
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
