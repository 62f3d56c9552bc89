"""The programs in docs/guides/recipes.md run as they stand there."""

import re
from pathlib import Path

import pytest

from raftd.testing import Cluster

PAGE = (Path(__file__).parents[2] / "docs/guides/recipes.md").read_text()
RECIPES = re.findall(r"^## (.+?)$.*?^```python\n(.+?)^```$", PAGE, re.MULTILINE | re.DOTALL)
SAYS = {
    "One scheduler among many workers": "stored: True",
    "Live configuration": "log level info",
    "Service registration": "b'services/web/host-1' b'10.0.0.1:80'",
    "Counter": "1",
    "Queue": "b'first'",
    "Leader election": "None",
}


@pytest.mark.parametrize(("title", "program"), RECIPES, ids=[title for title, _ in RECIPES])
def test_a_recipe_works(title: str, program: str, capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster() as cluster:
        capsys.readouterr()
        exec(compile(program, title, "exec"), {"ENDPOINTS": cluster.endpoints})
        assert SAYS.get(title, "") in capsys.readouterr().out


def test_every_recipe_is_tried() -> None:
    assert len(RECIPES) == PAGE.count("\n## ") == 7
