"""Injects a bug into a copy of the project, or into simulated clusters, and reports which check detects
it."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.harness.seeded_bugs.edits import Edit
from tests.raft.simulation.bug import Bug
from tests.raft.simulation.campaign import HistoryFailed, run_seed

ROOT = Path(__file__).parents[3]
COPIED = (
    "proto",
    "raftd",
    "proxyd",
    "clientctl",
    "bench",
    "tests",
    "docs",
    "deploy",
    "pyproject.toml",
    "setup.cfg",
)
FIRST_SEED = 20_000
TESTS_TIMEOUT_S = 600
PYTEST = ("-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "-m", "not processes and not campaign")


class Verdict(NamedTuple):
    """The check that caught a bug, and the effort it took; None if the bug was missed."""

    caught_by: str | None
    after: str


@contextmanager
def copy_of_project(folder: Path) -> Iterator[Path]:
    """A copy to put bugs into. Its modules come before those that are installed."""
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, folder / name)
    yield folder


def run_with(copy: Path, edit: Edit, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python in the copy while it has the bug."""
    file = copy / edit.file
    sound = file.read_text()
    assert sound.count(edit.before) == 1, f"{edit.file} has changed: {edit.before!r}"
    file.write_text(sound.replace(edit.before, edit.after))
    try:
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, cwd=copy, capture_output=True, text=True, timeout=TESTS_TIMEOUT_S, check=False
        )
    finally:
        file.write_text(sound)


def try_edit(copy: Path, edit: Edit) -> Verdict:
    """The tests of the package with the bug, until one fails. That one must pass without the bug."""
    done = run_with(copy, edit, *PYTEST, edit.tests)
    failed = re.search(r"^(?:FAILED|ERROR) ([^\s[]+(?:\[.*?\](?= - |$))?)", done.stdout, re.MULTILINE)
    passed = re.search(r"(\d+) passed", done.stdout)
    if failed and run_with(copy, edit._replace(after=edit.before), *PYTEST, failed[1]).returncode:
        return Verdict(None, f"{failed[1]}, which fails without the bug as well")
    return Verdict(failed[1] if failed else None, f"{passed[1] if passed else 0} other tests")


def try_bug(bug: type[Bug]) -> Verdict:
    """Random histories, until one breaks a property. That one must pass without the bug."""
    histories_max = 4 * bug.seeds_max
    for number in range(histories_max):
        try:
            bug.run_seed(FIRST_SEED + number)
        except HistoryFailed as failure:
            try:
                run_seed(FIRST_SEED + number, focus=bug.focus)
            except HistoryFailed:
                return Verdict(None, f"seed {FIRST_SEED + number}, which fails without the bug as well")
            broken = str(failure).splitlines()[0]
            return Verdict(f"simulation: {broken}", f"{number} other histories")
    return Verdict(None, f"{histories_max} histories")
