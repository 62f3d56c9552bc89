"""The golden scripts of tests/raft/scripts: each trace must be reproduced exactly."""

from pathlib import Path

import pytest

from tests.raft.scripts.runner import Script

SCRIPTS = sorted((Path(__file__).parents[1] / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, pytestconfig: pytest.Config) -> None:
    """`pytest --rewrite tests/raft/simulation/test_scripts.py` rewrites the traces."""
    expected = path.read_text()
    actual = Script().run(expected)
    if pytestconfig.getoption("--rewrite"):
        path.write_text(actual)
    else:
        assert actual.splitlines() == expected.splitlines()


def test_there_are_scripts() -> None:
    assert len(SCRIPTS) >= 15
