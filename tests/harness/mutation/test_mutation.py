"""`make mutants` tells a wrong line that the tests notice from one that they miss."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.mutation.mutations import mutations_of


def test_each_mutation_changes_the_running_function(tmp_path):
    (path := tmp_path / "module.py").write_text('def f(a, b):\n    return "é", (a < b\n        or not b)\n')
    results = []
    for mutation in mutations_of(path):
        exec(compile(path.read_text(), path, "exec"), names := {})
        mutation.put_into([names["f"]])
        results.append([int(names["f"](*pair)[1]) for pair in ((1, 2), (2, 2), (2, 0))])
    assert results == [[0, 0, 1], [1, 0, 0], [1, 1, 1], [1, 2, 0]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tests", "verdict"),
    [("core/test_paper_commitment.py", "caught"), ("shared/test_periods.py", "not reached")],
)
def test_a_wrong_quorum_is_caught_only_by_tests_that_use_it(tests, verdict):
    command = [
        sys.executable,
        "-m",
        "tests.harness.mutation",
        "raftd/core/quorum.py",
        f"--tests=tests/unit/{tests}",
    ]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True)
    assert output.splitlines()[-1] == f"{verdict}: {output.split()[0]}"
