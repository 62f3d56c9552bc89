"""Bugs that are put back into the source are caught; `tests/raft/simulation/test_simulation.py` has those of
Raft."""

from pathlib import Path

import pytest

from tests.harness.seeded_bugs.edits import EDITS, Edit
from tests.harness.seeded_bugs.suite import ROOT, copy_of_project, try_edit

SLICE = [edit for edit in EDITS if edit.hazard == 95]


@pytest.mark.parametrize("edit", EDITS, ids=lambda edit: edit.bug)
def test_each_bug_applies_to_the_source(edit: Edit) -> None:
    assert (ROOT / edit.file).read_text().count(edit.before) == 1
    assert (ROOT / edit.tests.partition("::")[0]).exists()


@pytest.mark.slow
def test_a_test_that_fails_anyway_catches_nothing(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text("def test_it(): assert 1 == 2")
    assert try_edit(tmp_path, Edit(0, "", "test_it.py", "2", "3", "test_it.py")).caught_by is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "edit",
    [*SLICE, *(pytest.param(edit, marks=pytest.mark.campaign) for edit in EDITS if edit not in SLICE)],
    ids=lambda edit: edit.bug,
)
def test_a_bug_is_caught(edit: Edit, tmp_path: Path) -> None:
    with copy_of_project(tmp_path) as copy:
        verdict = try_edit(copy, edit)
    assert verdict.caught_by is not None, f"it survived {verdict.after}"
