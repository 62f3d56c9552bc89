"""A process that has a data directory, for the tests that kill it or fail its disk.

`python -m tests.unit.store.child DIRECTORY hold` opens it and waits for the end of its input.
`… write N` logs, applies and commits N entries after the last one, one job each, and prints `durable INDEX`
as each is reported logged; when the store fails it also says whether readers are still served.
`… commit N` does the same, with a commit of the log's database after each.
`… die` kills itself with an entry applied and not committed.
Exits with the status of what was refused, and prints its text.
"""

import os
import signal
import sys
from pathlib import Path
from unittest import mock

from raftd.core.messages import Entry, HardState
from raftd.store import DiskFull, Fenced, Flushed, Logged, Store, StoreRefused, WriteTransaction
from tests.support.kv.directories import WriterUnderTest, entry, open_member, put_payload


def main(directory: str, command: str, count: str = "0") -> None:
    with open_member(Path(directory)) as store:
        print("open", flush=True)
        match command:
            case "hold":
                sys.stdin.read()
            case "write":
                # On a slow disk, a commit by age would empty the journal before it has to grow.
                with mock.patch("raftd.store.log.journaled_database.JOURNAL_COMMIT_DELAY_S", 3600):
                    write(store, int(count))
            case "commit":
                with mock.patch("raftd.store.log.journaled_database.JOURNAL_BYTES", 0):
                    write(store, int(count))
            case "die":
                die(store)


def write(store: Store, count: int) -> None:
    first = store.position.last_index + 1
    writer = WriterUnderTest(store)
    for index in range(first, first + count):
        # Large enough that a commit writes several pages.
        written = entry(index, b"key%d=" % index + bytes([index % 256]) * 5000, term=index)
        hard_state = HardState(index, index)
        writer.submit(hard_state=hard_state, entries=[written], committed=[written], flush_now=True)
        is_logged, flushed_index = False, 0
        while not is_logged or flushed_index < index:
            for report in writer.next_reports():
                if isinstance(report, Exception):
                    print(f"readers {are_readers_served(store)}", flush=True)
                    writer.close()
                    raise report
                if isinstance(report, Flushed):
                    flushed_index = report.applied_index
                elif isinstance(report, Logged):
                    is_logged = True
                    print(f"durable {index}", flush=True)
    writer.close()


def are_readers_served(store: Store) -> str:
    try:
        with store.read() as reader:
            reader.get("keys", b"key2")
    except Fenced:
        return "refused"
    return "served"


def die(store: Store) -> None:
    def apply(transaction: WriteTransaction, applied: Entry) -> bytes:
        put_payload(transaction, applied)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")

    writer = WriterUnderTest(store, apply)
    last = entry(store.position.last_index + 1, b"half=done")
    writer.submit(entries=[last])
    writer.next_logged()
    writer.submit(committed=[last])
    writer.next_reports()


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except (StoreRefused, DiskFull, Fenced) as refusal:
        print(refusal.text, flush=True)
        from raftd.main import EXIT_STATUSES

        sys.exit(next(status for kind, status in EXIT_STATUSES.items() if isinstance(refusal, kind)))
