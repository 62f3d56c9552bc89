"""One life of a store: `python -m tests.e2e.torture.crashes.life DIRECTORY TRACE SEED STEPS`.

It votes, appends, replaces the end of its log, applies, trims and installs snapshots, by the real writer.
"""

import pickle
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest import mock

from raftd.core.messages import HardState
from raftd.store import Flushed, Logged, Store
from raftd.store.files.directory import SNAPSHOT_PART_FILE, sync_data
from raftd.store.snapshot import copy_tables, crc_of_file, stage_snapshot
from tests.e2e.torture.crashes.contents import FIRST_INDEX, apply, entry_at
from tests.e2e.torture.crashes.promises import LogState, Promises
from tests.e2e.torture.trace import Kind, Record
from tests.support.kv.directories import TABLES, TINY_BUFFER, WriterUnderTest, open_member, writing

SMALL_BOUNDS = {
    "raftd.store.log.journaled_database.JOURNAL_BYTES": 48 << 10,
    "raftd.store.files.file_size.PREALLOCATE_BYTES": 32 << 10,
    "raftd.store.files.file_size.PREALLOCATE_BELOW_BYTES": 8 << 10,
    "raftd.store.log.trimming.TRIM_BATCH_ENTRIES": 4,
}
"""With these a few writes do what otherwise takes thousands."""
ENTRIES_PER_JOB_MAX = 3
NEW_TERM_CHANCE, WAIT_CHANCE, COMMIT_CHANCE, SNAPSHOT_CHANCE = 0.25, 0.7, 0.4, 0.3


class Life:
    def __init__(self, store: Store, trace: Path, random: Random) -> None:
        """Whatever a start finds is promised from then on, because a node answers by it."""
        self._store, self._trace, self._random = store, trace, random
        recovered = store.recover()
        self._flushed_index = recovered.applied_index
        self._uncommitted = recovered.entries
        self._promises = Promises(store.identity.member_id, recovered.applied_index)
        self._intend(LogState.of(recovered))

    def write(self, steps: int) -> None:
        with writing(self._store, apply=apply) as writer:
            for step in range(1, steps + 1):
                self._append(writer)
                if self._random.random() < COMMIT_CHANCE:
                    self._commit(writer)
                if step == steps or self._random.random() < WAIT_CHANCE:
                    self._await_reports(writer)

    def receive_snapshot(self) -> None:
        """Lay tables ready that are ahead of the log."""
        index, term = self._log.last_index + 1, self._log.hard_state.term
        entries = [entry_at(each, term) for each in range(FIRST_INDEX, index + 1)]
        part = self._store.directory / SNAPSHOT_PART_FILE
        with tempfile.TemporaryDirectory() as folder, open_member(Path(folder, "sender")) as sender:
            with writing(sender, apply=apply) as writer:
                writer.submit(entries=entries, committed=entries)
            with part.open("wb") as file:
                copy_tables(sender.data, file.fileno())
                sync_data(file.fileno())
        self._intend(replace(self._log, last_index=index, terms=(term,)))
        stage_snapshot(part.parent, TABLES, self._promises.member_id, index, term, crc_of_file(part))

    def _append(self, writer: WriterUnderTest) -> None:
        vote, count = None, self._random.randint(1, ENTRIES_PER_JOB_MAX)
        if self._random.random() < NEW_TERM_CHANCE:
            vote, count = HardState(self._log.hard_state.term + 1, self._random.choice([None, 7])), count - 1
            if count:
                del self._uncommitted[self._random.randint(0, len(self._uncommitted)) :]
        hard_state, first = vote or self._log.hard_state, self._flushed_index + len(self._uncommitted) + 1
        entries = [entry_at(index, hard_state.term) for index in range(first, first + count)]
        self._uncommitted += entries
        terms = tuple(entry.term for entry in self._uncommitted) or self._log.terms
        self._intend(LogState(hard_state, first + count - 1, terms))
        writer.submit(hard_state=vote, entries=entries)

    def _commit(self, writer: WriterUnderTest) -> None:
        count = self._random.randint(0, len(self._uncommitted))
        committed, self._uncommitted = self._uncommitted[:count], self._uncommitted[count:]
        self._flushed_index += count
        writer.submit(committed=committed, flush_now=True)

    def _await_reports(self, writer: WriterUnderTest) -> None:
        promises = self._promises
        while len(promises.logs) > 1 or promises.applied_index < self._flushed_index:
            for report in writer.next_reports():
                match report:
                    case Logged():
                        promises.logs.pop(0)
                    case Flushed():
                        promises.applied_index = report.applied_index
                    case Exception():
                        raise report
            self._remark()

    def _intend(self, log: LogState) -> None:
        self._log = log
        self._promises.logs.append(log)
        self._remark()

    def _remark(self) -> None:
        with self._trace.open("ab", buffering=0) as trace:
            trace.write(Record(Kind.REMARK, data=pickle.dumps(self._promises)).packed())


def main(directory: str, trace: str, seed: str, steps: str) -> None:
    random = Random(seed)
    for name, value in SMALL_BOUNDS.items():
        mock.patch(name, value).start()
    goes_on = True
    while goes_on:
        with open_member(Path(directory)) as store:
            store.trimming.kept_entries = 4
            store.change_buffer.limits = TINY_BUFFER
            life = Life(store, Path(trace), random)
            life.write(int(steps))
            if goes_on := random.random() < SNAPSHOT_CHANCE:
                life.receive_snapshot()


if __name__ == "__main__":
    main(*sys.argv[1:])
