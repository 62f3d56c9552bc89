"""`python -m tests.e2e.torture.bugs [TEXT]`: puts bugs back, one by one, and prints what catches each.

`tests` of an edit is here the module that must fail, with its arguments. Run `make build/etcdload` first.
"""

import re
import sys
import tempfile
from pathlib import Path

from tests.harness.seeded_bugs.edits import EDITS, Edit
from tests.harness.seeded_bugs.suite import ROOT, copy_of_project, run_with

CRASHES = "tests.e2e.torture.crashes --seed 1 --states 5000"
CLUSTER = "tests.e2e.torture --seed 1 --minutes 0.7 --rate 60 --election-timeout 900 --faults"
FULL_LOAD = f"tests.e2e.torture --seed 1 --service --load {ROOT}/build/etcdload --faults"
SHOWN_CHARACTERS = 600


def _known(bug: str, command: str) -> Edit:
    (edit,) = (edit for edit in EDITS if edit.bug == bug)
    return edit._replace(tests=command)


UNSYNCED_JOURNAL = _known("the journal is not synced", CRASHES)
BUGS = (
    UNSYNCED_JOURNAL,
    Edit(
        74,
        "a start relies on records that only the page cache has",
        "raftd/store/log/journaled_database.py",
        "self._journal.sync()",
        "pass",
        CRASHES,
    ),
    Edit(
        74,
        "a torn record of the journal is taken up",
        "raftd/store/log/journal.py",
        "== crc else None",
        ">= 0 else None",
        CRASHES,
    ),
    Edit(
        76,
        "the names of files are not synced",
        "raftd/store/files/directory.py",
        "sync_file(descriptor)",
        "pass",
        CRASHES,
    ),
    UNSYNCED_JOURNAL._replace(tests=f"{CLUSTER} power-loss:all"),
    _known("a repeated write is executed again", f"{CLUSTER} answers-lost:leader kill-in-sync:leader"),
    Edit(
        39,
        "a node answers reads without asking the leader",
        "raftd/services/reads.py",
        "linearizable = not request.serializable",
        "linearizable = False",
        f"{CLUSTER} partition",
    ),
    Edit(
        39,
        "a read does not wait for its read index",
        "raftd/node/read_scheduler.py",
        "max(read.min_applied_index, state.index)",
        "read.min_applied_index",
        f"{FULL_LOAD} slow-path:follower quarter-speed",  # a follower that keeps up hides it
    ),
    Edit(
        38,
        "the renewal of a lease gives it no time",
        "raftd/duties/lease_countdown.py",
        "max(countdown.deadline_ms, now_ms + _ttl_ms(countdown.lease))",
        "countdown.deadline_ms",
        f"{CLUSTER} clock-ahead:follower",
    ),
    Edit(
        41,
        "a watch that goes on at another server skips a revision",
        "clientctl/connection/watch_position.py",
        "request.start_revision = self.next_revision",
        "request.start_revision = self.next_revision + (self.next_revision > request.start_revision)",
        f"{CLUSTER} kill:proxies",
    ),
)


def failure_with(edit: Edit, folder: Path) -> str | None:
    """Return how the check fails in a copy of the project that has the bug; None if it does not."""
    with copy_of_project(folder) as copy:
        done = run_with(copy, edit, "-m", *edit.tests.split())
    # At full load, a long wait may fail a run without any bug.
    finding = "stale read" if edit.tests.startswith(FULL_LOAD) else "(?!no verdict)"
    found = re.search(f"FAILED ({finding}.*)", done.stdout + done.stderr)
    return found[1] if found else None


def main(only: str = "") -> int:
    missed = 0
    for edit in BUGS:
        if only in f"{edit.bug} {edit.tests}":
            with tempfile.TemporaryDirectory() as folder:
                failure = failure_with(edit, Path(folder))
            missed += failure is None
            print(f"{edit.bug} ({edit.tests})\n    {failure or 'MISSED'}"[:SHOWN_CHARACTERS], flush=True)
    return missed


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
