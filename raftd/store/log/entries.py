"""The Raft log in the table `log`: appending, truncating, trimming, and reading along the CRC chain.

The log thread appends within its write transaction; any thread may read in a read transaction. The log
position in `meta` stores the last index and its CRC, because the chain alone cannot reveal a missing last
record. `base` is the index just before the first entry: 0 until the log is trimmed.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftd.core.messages import Entry
from raftd.store.errors import CorruptRecord
from raftd.store.files.environment import LOG
from raftd.store.limits import ENTRY_OVERHEAD_BYTES, MAX_ENTRIES_PER_LOAD
from raftd.store.meta.records import (
    LOG_START_CRC,
    decode_entry,
    encode_entry,
    log_index,
    log_key,
    seal,
    stored_crc,
    stored_term,
    unseal,
)

if TYPE_CHECKING:
    from raftd.store.log.journaled_database import Changes
    from raftd.store.tables.transaction import ReadTransaction

POSITION_KEY = b"log"


@dataclass(slots=True)
class LogPosition:
    """The beginning and the end of the log. Invariant: base_index ≤ last_index."""

    base_index: int = 0
    base_term: int = 0
    base_crc: int = LOG_START_CRC
    last_index: int = 0
    last_crc: int = LOG_START_CRC

    def sealed(self) -> bytes:
        fields = [self.base_index, self.base_term, self.base_crc, self.last_index, self.last_crc]
        return seal(POSITION_KEY, fields)


def read_position(sealed: bytes | None) -> LogPosition:
    return LogPosition(*unseal(POSITION_KEY, sealed, 5))


def append_entries(changes: Changes, position: LogPosition, entries: Sequence[Entry]) -> None:
    """Replace the log from `entries[0].index` on. Updates `position`, which the caller stores."""
    first = entries[0].index
    assert position.base_index < first <= position.last_index + 1, (position, first)
    if first <= position.last_index:
        _truncate(changes, position, first)
    for entry in entries:
        assert entry.index == position.last_index + 1, (position, entry.index)
        record, crc = encode_entry(position.last_crc, entry)
        changes.put(LOG, log_key(entry.index), record)
        position.last_index, position.last_crc = entry.index, crc


def trim_entries(changes: Changes, position: LogPosition, last: int) -> None:
    """Delete the oldest entries, up to `last`; updates `position`, which the caller stores."""
    first = position.base_index + 1
    assert first <= last <= position.last_index, (position, last)
    previous_crc = (
        position.base_crc if last == first else stored_crc(last - 1, changes.get(LOG, log_key(last - 1)))
    )
    newest, crc = decode_entry(last, previous_crc, changes.get(LOG, log_key(last)))
    for index in range(first, last + 1):
        if not changes.delete(LOG, log_key(index)):
            raise CorruptRecord(LOG, index, "it is missing")
    position.base_index, position.base_term, position.base_crc = last, newest.term, crc


def reset_to_snapshot(changes: Changes, position: LogPosition, index: int, term: int) -> bool:
    """Align the log with a snapshot that ends at this entry. A log that contains the entry is kept; any other
    log is cleared, and continues after that entry. Return True if the log was cleared. Updates `position`,
    which the caller stores."""
    if index <= position.base_index:
        return False  # the log has advanced since the snapshot
    record = changes.get(LOG, log_key(index))
    if record is not None and stored_term(index, record) == term:
        return False
    changes.clear(LOG)
    position.base_index, position.base_term, position.base_crc = index, term, LOG_START_CRC
    position.last_index, position.last_crc = index, LOG_START_CRC
    return True


def _truncate(changes: Changes, position: LogPosition, first: int) -> None:
    for index in range(first, position.last_index + 1):
        if not changes.delete(LOG, log_key(index)):
            raise CorruptRecord(LOG, index, "it is missing")
    predecessor = first - 1
    position.last_index = predecessor
    position.last_crc = (
        position.base_crc
        if predecessor == position.base_index
        else stored_crc(predecessor, changes.get(LOG, log_key(predecessor)))
    )


def read_entries(reader: ReadTransaction, position: LogPosition, first: int) -> Iterator[tuple[Entry, int]]:
    """Yield each entry from `first` on with its CRC, verified against the chain. Raises `CorruptRecord` at
    the first entry that is corrupt, missing or beyond the recorded end."""
    assert position.base_index < first <= position.last_index + 1, (position, first)
    crc = (
        position.base_crc
        if first == position.base_index + 1
        else stored_crc(first - 1, reader.get_record(LOG, log_key(first - 1)))
    )
    expected = first
    for key, record in reader.scan_records(LOG, log_key(first), None):
        index = log_index(key)
        if index != expected:
            raise CorruptRecord(LOG, expected, f"it is missing, the next is {index}")
        if index > position.last_index:
            raise CorruptRecord(LOG, index, f"the log should end at {position.last_index}")
        entry, crc = decode_entry(index, crc, record)
        yield entry, crc
        expected += 1
    if expected <= position.last_index:
        raise CorruptRecord(LOG, expected, f"it is missing, the log should end at {position.last_index}")
    if crc != position.last_crc:
        raise CorruptRecord(LOG, position.last_index, "it is not the record that was last written")


class Trimmed(Exception):
    """The requested entries have been trimmed: the log begins after `base_index`, whose term is
    `base_term`."""

    def __init__(self, base_index: int, base_term: int) -> None:
        super().__init__(base_index, base_term)
        self.base_index = base_index
        self.base_term = base_term


def load_entries(
    reader: ReadTransaction, position: LogPosition, first_index: int, max_bytes: int
) -> tuple[int, list[Entry]]:
    """Return the term of the entry before `first_index`, and entries from `first_index` on: as many as fit
    into `max_bytes`, but at least one if any exists. Raises `Trimmed`."""
    if first_index <= position.base_index:
        raise Trimmed(position.base_index, position.base_term)
    previous = first_index - 1
    if previous == position.base_index:
        previous_term, start = position.base_term, first_index
    else:
        previous_term, start = 0, previous
    entries: list[Entry] = []
    size = 0
    for entry, _ in read_entries(reader, position, start):
        if entry.index == previous:
            previous_term = entry.term
            continue
        size += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        if entries and (size > max_bytes or len(entries) == MAX_ENTRIES_PER_LOAD):
            break
        entries.append(entry)
    return previous_term, entries
