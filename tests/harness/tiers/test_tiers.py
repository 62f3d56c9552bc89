"""No test is left out by all tiers, and no seeded bug gets past both `make check` and CI."""

import re

import pytest

from tests.e2e.torture.bugs import UNSYNCED_JOURNAL
from tests.full_stack import play  # noqa: F401 (a bug finds its file among the imported modules)
from tests.full_stack.bugs import BUGS
from tests.harness.seeded_bugs.edits import EDITS
from tests.harness.tiers import steps
from tests.harness.tiers.changes import CALLS_FOR, STORIES, called_for
from tests.harness.tiers.parts import PARTS, SAMPLES, Kind
from tests.harness.tiers.plugin import COLLECTED, TESTS, name_and_kind

ROOT = TESTS.parent


@pytest.fixture(scope="module")
def all_tests(pytestconfig):
    """The kind of each test, by its name."""
    if any(
        getattr(pytestconfig.option, name, None) for name in ("file_or_dir", "ignore", "ignore_glob", "lf")
    ):
        pytest.skip("this needs all tests collected: make test ARGS='-k test_tiers'")
    return dict(map(name_and_kind, pytestconfig.stash[COLLECTED]))


def parts_in(tier):
    commands = [" ".join(arguments) for arguments in tier.values() if arguments[0] == "test"]
    return {part for command in commands for part in re.findall(r"PART=(\w+)", command) or ["quick"]}


def test_each_test_is_in_exactly_one_part(all_tests):
    files = {str(path.relative_to(TESTS)) for path in TESTS.rglob("test_*.py")}
    assert {name.partition("::")[0] for name in all_tests} == files
    assert [test for test in all_tests.items() if sum(part.has(*test) for part in PARTS.values()) != 1] == []


def test_only_the_parts_with_targets_of_their_own_are_left_out_before_a_release():
    assert PARTS.keys() - parts_in(steps.ALL) == {"pods", "campaign"}


def test_each_name_in_the_tables_selects_a_test(all_tests):
    further = SAMPLES["further"]._replace(prefixes=sum(CALLS_FOR.values(), ()))
    for part in (*PARTS.values(), *SAMPLES.values(), further):
        names = [name for name, kind in all_tests.items() if part.has(name, kind)]
        assert {
            prefix for prefix in part.prefixes if not any(name.startswith(prefix) for name in names)
        } == set()
    assert [prefix for prefix in CALLS_FOR if not any(ROOT.glob(f"{prefix}*"))] == []


def seeded_bugs():
    """Yield the file of each bug, and how the names of the tests that catch it begin."""
    yield from ((edit.file, edit.tests.removeprefix("tests/")) for edit in EDITS)
    stories = (TESTS / STORIES).read_text()
    yield from ((str(bug.file().relative_to(ROOT)), STORIES) for name, bug in BUGS.items() if name in stories)
    yield from (("raftd/core/raft.py", search) for search in ("raft/simulation/", "raft/exhaustive/"))
    yield UNSYNCED_JOURNAL.file, "e2e/torture/test_torture.py::test_the_store_survives_power_losses"


def test_the_tests_that_catch_a_seeded_bug_run_when_its_file_changes(all_tests):
    in_ci, missed = [(PARTS | SAMPLES)[name] for name in parts_in(steps.CI)], set()
    for file, prefix in seeded_bugs():
        parts = [*in_ci, SAMPLES["further"]._replace(prefixes=tuple(called_for([file])))]
        for name, kind in all_tests.items():
            is_needed = name.startswith(prefix) and kind is not Kind.CAMPAIGN
            if is_needed and not any(part.has(name, kind) for part in parts):
                missed.add((file, prefix))
    assert missed == set()


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (["LICENSE", "tests/e2e/torture/README.md", "tests/unit/kv/test_deleted.py"], []),
        (["raftd/core/log.py"], ["raft/exhaustive", "raft/simulation", "unit/core"]),
        (["tests/e2e/machines/test_ec2.py"], ["e2e/machines/test_ec2.py"]),
        (["tests/full_stack/stories/tour.txt", f"tests/{STORIES}"], ["full_stack"]),
    ],
)
def test_a_change_calls_for_the_tests_near_it(changed, expected):
    assert called_for(changed) == expected
