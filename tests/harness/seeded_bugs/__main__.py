"""`python -m tests.harness.seeded_bugs`: which check catches each bug. `--only TEXT` chooses by name."""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.harness.seeded_bugs.edits import EDITS
from tests.harness.seeded_bugs.suite import Verdict, copy_of_project, try_bug, try_edit
from tests.raft.simulation.bugs import BUGS

CHECK_WIDTH = 110


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.seeded_bugs")
    parser.add_argument("--only", default="", help="bugs whose description contains this")
    only = parser.parse_args().only
    missed = []
    caught = 0
    started = time.monotonic()

    def report(bug: str, verdict: Verdict) -> None:
        nonlocal caught
        if verdict.caught_by is None:
            missed.append(bug)
        else:
            caught += 1
        print(
            f"{bug}\n    {verdict.caught_by or 'MISSED'}"[: CHECK_WIDTH + len(bug)],
            f"\n    after {verdict.after}",
        )

    for bug in BUGS:
        if only in bug.__name__:
            report(bug.__name__, try_bug(bug))
    with tempfile.TemporaryDirectory() as folder, copy_of_project(Path(folder)) as copy:
        for edit in EDITS:
            if only in (description := f"hazard {edit.hazard}: {edit.bug}" if edit.hazard else edit.bug):
                report(description, try_edit(copy, edit))
    if not caught and not missed:
        parser.error(f"no bug has {only!r} in its description: leave out --only to see all")
    print(f"{caught} of {caught + len(missed)} bugs caught in {time.monotonic() - started:.0f} s")
    for bug in missed:
        print(f"missed: {bug}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
