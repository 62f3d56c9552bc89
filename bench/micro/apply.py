"""Measures the cost of a put to a node's writing threads: real LMDB, a session, 256-byte values, batch after
batch.

    python -m bench.micro.apply

As in a node under load, each entry is logged by a commit of its own and then applied, and the tables are
committed once for each half second's puts. The figures are CPU time, the kernel's work included, in the
median of all entries (of the commits the mean), so that they hold on a machine that is not idle.
"""

import argparse
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from random import Random
from statistics import median
from time import thread_time
from typing import NamedTuple

from raftd.core.messages import Entry, EntryKind
from raftd.kv import TABLES, StateMachine
from raftd.kv.schema.log_entry import Command, Group, Kind, single
from raftd.kv.schema.payload_codec import encode_payload
from raftd.store import Store

SWITCH_INTERVAL_S = 0.0002
"""The limits of the daemons."""
FILL_PER_ENTRY = 4096
VALUE_BYTES = 256
PUTS_PER_COMMIT = 5000
"""The puts of half a second."""


def entries_of_puts(
    random: Random, puts: int, puts_per_entry: int, keys: int, after_index: int = 1
) -> list[Entry]:
    """An entry that registers a session, then entries as a leader writes them: a group of a session."""
    register = encode_payload(0, [single(Kind.REGISTER, b"")])
    entries = [Entry(after_index + 1, 1, EntryKind.COMMANDS, register)]
    session = after_index + 1 << 16
    for first in range(1, puts + 1, puts_per_entry):
        commands = [
            plain_put(sequence, random.randrange(keys), random)
            for sequence in range(first, first + puts_per_entry)
        ]
        payload = encode_payload(first, [Group.of(session, first, commands)])
        entries.append(Entry(entries[-1].index + 1, 1, EntryKind.COMMANDS, payload))
    return entries


def plain_put(sequence: int, key: int, random: Random) -> Command:
    return Command(Kind.PUT, sequence, random.randbytes(VALUE_BYTES), b"key/%012d" % key)


def fill_entries(keys: int) -> Iterator[Entry]:
    """One put of each key."""
    random = Random(0)
    yield Entry(1, 1, EntryKind.COMMANDS, encode_payload(0, [single(Kind.REGISTER, b"")]))
    for index, first in enumerate(range(0, keys, FILL_PER_ENTRY), start=2):
        commands = [plain_put(key, key, random) for key in range(first, min(first + FILL_PER_ENTRY, keys))]
        yield Entry(index, 1, EntryKind.COMMANDS, encode_payload(0, [Group.of(1 << 16, first, commands)]))


class Cost(NamedTuple):
    """CPU seconds for one entry; most entries bring no commit of the tables."""

    log_s: float
    apply_s: float
    commit_s: float


def write(
    store: Store, machine: StateMachine, entries: Iterable[Entry], entries_per_commit: int
) -> list[Cost]:
    """Entry after entry as the writing threads have them."""
    costs = []
    transaction = store.begin_write()
    for number, entry in enumerate(entries, start=1):
        started = thread_time()
        store.write_log([(None, [entry])])
        logged = thread_time()
        machine.apply(transaction, entry)
        applied = thread_time()
        if number % entries_per_commit == 0:
            changes = transaction.freeze()
            store.write(changes)
            store.flush(entry.index)
            transaction.mark_flushed([changes])
        costs.append(Cost(logged - started, applied - logged, thread_time() - applied))
    store.write(transaction.freeze())
    store.flush(entry.index)
    transaction.close()
    return costs


def measure(store: Store, puts: int, puts_per_entry: int, keys: int, busy: bool) -> list[Cost]:
    entries = entries_of_puts(Random(1), puts, puts_per_entry, keys, store.position.last_index)
    stop = threading.Event()

    def compute() -> None:
        while not stop.is_set():
            sum(range(1_000))

    thread = threading.Thread(target=compute)
    if busy:
        thread.start()
    try:
        return write(store, StateMachine(), entries, max(1, PUTS_PER_COMMIT // puts_per_entry))
    finally:
        stop.set()
        if busy:
            thread.join()


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.apply", description=__doc__)
    parser.add_argument("--puts", type=int, default=20_480)
    parser.add_argument("--keys", type=int, nargs="+", default=[10_000, 1_000_000])
    parser.add_argument("--batches", type=int, nargs="+", default=[1, 16, 64, 256], help="puts per entry")
    parser.add_argument("--busy", action="store_true", help="beside a busy loop in the same process")
    options = parser.parse_args(arguments)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    for keys in options.keys:
        with (
            tempfile.TemporaryDirectory() as directory,
            Store.open(Path(directory, "data"), tables=TABLES) as store,
        ):
            write(store, StateMachine(), fill_entries(keys), 1)
            for batch in options.batches:
                puts = min(options.puts, 1024 * batch)
                costs = measure(store, puts, batch, keys, options.busy)
                logs_s, applies_s, commits_s = zip(*costs, strict=True)
                log, apply = (median(spent_s) / batch * 1e6 for spent_s in (logs_s, applies_s))
                commit = sum(commits_s) / puts * 1e6
                print(
                    f"{keys:9,} keys, {batch:4} puts per entry: {log + apply + commit:6.1f} µs per put:"
                    f" log {log:5.1f}, apply {apply:5.1f}, commit of the tables {commit:5.1f}",
                    flush=True,
                )
    return 0


if __name__ == "__main__":
    sys.exit(main())
