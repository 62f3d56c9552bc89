"""The scrub: reads a whole data directory and verifies record checksums, the log's CRC chain and table
checksums.

Run it before the member starts writing: it holds two read transactions throughout, and does not see log
changes that are only in the journal. It reports problems and changes nothing, because a repair needs the
other members' copies.
"""

from dataclasses import dataclass

from raftd.kv.schema.tables import COUNTED
from raftd.store.errors import CorruptRecord, StoreRefused
from raftd.store.files.environment import CHANGE_BUFFER, LOG, META
from raftd.store.limits import MAX_PROBLEMS
from raftd.store.log.entries import POSITION_KEY, LogPosition, read_position
from raftd.store.meta.membership import ClusterIdentity, encode_membership
from raftd.store.meta.persistent_state import (
    CLUSTER_KEY,
    HARD_STATE_KEY,
    IDENTITY_KEY,
    STATE_KEY,
    read_cluster,
    read_hard_state,
    read_identity,
    read_state,
)
from raftd.store.meta.records import decode_entry, log_index, stored_crc
from raftd.store.store import BOOTSTRAP_INDEX, Store
from raftd.store.tables.checksum import HASH_MODULUS, TableChecksum
from raftd.store.tables.row_encoding import crc_of, decode_row
from raftd.store.tables.transaction import ReadTransaction


@dataclass(frozen=True, slots=True)
class Verification:
    """How much was checked, and the first `MAX_PROBLEMS` problems. No problems means that the directory is
    intact."""

    log_entries: int
    keys: dict[str, int]
    problems: tuple[StoreRefused, ...]


def verify(store: Store) -> Verification:
    """Scrub an open store. Never raises `CorruptRecord`: every problem is in the result."""
    scrub = _Scrub()
    with store.read() as data, store.read_log() as log:
        scrub.check_meta(log, data, store.data.tables)
        keys = {table: scrub.check_table(data, table) for table in store.data.tables}
        del keys[CHANGE_BUFFER]
        log_entries = scrub.check_log(log)
    return Verification(log_entries, keys, tuple(scrub.problems))


class _Scrub:
    """The checks of one scrub. Call `check_meta` first: it loads what the other checks compare with."""

    def __init__(self) -> None:
        self.problems: list[StoreRefused] = []
        self._position: LogPosition | None = None
        self._cluster: ClusterIdentity | None = None
        self._checksums: dict[str, TableChecksum] = {}

    def check_meta(self, log: ReadTransaction, data: ReadTransaction, tables: tuple[str, ...]) -> None:
        try:
            read_identity(log.get_record(META, IDENTITY_KEY))
            self._position = read_position(log.get_record(META, POSITION_KEY))
            state = read_state(data.get_record(META, STATE_KEY), tables)
            self._checksums = state.checksums
            if not self._position.base_index <= state.applied_index <= self._position.last_index:
                what = f"applied index {state.applied_index} lies outside the log, {self._position}"
                self._add(CorruptRecord(META, STATE_KEY.decode(), what))
            if self._position.last_index > 0:
                read_hard_state(log.get_record(META, HARD_STATE_KEY))
                self._cluster = read_cluster(log.get_record(META, CLUSTER_KEY))
        except StoreRefused as problem:
            self._add(problem)

    def check_table(self, reader: ReadTransaction, table: str) -> int:
        """Count a table's keys, and compare the count and the hash with the stored table checksum."""
        found = TableChecksum()
        for key, record in reader.scan_records(table, b""):
            found.keys += 1
            found.hash += crc_of(record)
            try:
                decode_row(table, key, record)
            except CorruptRecord as problem:
                self._add(problem)
        expected = self._checksums.get(table)
        if expected is not None and found.keys != expected.keys:
            what = f"{found.keys} keys instead of {expected.keys}"
            self._add(CorruptRecord(table, "", what))
        elif expected is not None and (found.hash - expected.hash) % HASH_MODULUS:
            self._add(CorruptRecord(table, "", "the hash over all records does not match"))
        elif table in COUNTED and (in_blocks := reader.count_in_blocks(table)) != found.keys:
            self._add(
                CorruptRecord(table, "", f"its blocks have {in_blocks} records instead of {found.keys}")
            )
        return found.keys

    def check_log(self, reader: ReadTransaction) -> int:
        """Follow the CRC chain. After a corrupt record, continue from the CRC stored in that record."""
        position = self._position
        if position is None:
            return 0
        count = 0
        expected, crc = position.base_index + 1, position.base_crc
        for key, record in reader.scan_records(LOG, b""):
            count += 1
            try:
                index = log_index(key)
                if index != expected:
                    self._add(CorruptRecord(LOG, expected, f"it is missing, the next is {index}"))
                    crc = stored_crc(index, record)
                else:
                    self._check_entry(index, crc, record)
                    crc = stored_crc(index, record)
                expected = index + 1
            except StoreRefused as problem:
                self._add(problem)
                expected += 1
        if expected != position.last_index + 1:
            what = f"the log should end at {position.last_index}, but ends at {expected - 1}"
            self._add(CorruptRecord(LOG, min(expected, position.last_index + 1), what))
        elif crc != position.last_crc:
            what = "it is not the record that was last written"
            self._add(CorruptRecord(LOG, position.last_index, what))
        return count

    def _check_entry(self, index: int, predecessor_crc: int, record: bytes) -> None:
        try:
            entry, _ = decode_entry(index, predecessor_crc, record)
        except StoreRefused as problem:
            self._add(problem)
            return
        cluster = self._cluster if index == BOOTSTRAP_INDEX else None
        if cluster is not None and entry.payload != encode_membership(cluster):
            self._add(CorruptRecord(LOG, index, "it is not the membership that the directory belongs to"))

    def _add(self, problem: StoreRefused) -> None:
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(problem)
