"""The guarantees hold while reads and entries move between the event loop and the workers."""

from pathlib import Path

import pytest

from tests.full_stack.running import simulate

STORIES = Path(__file__).parent / "stories"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tour", "coordination"])
def test_a_story_on_machines_with_a_cold_page_cache(tmp_path, name):
    steps = [f"0.000 {node} has a cold page cache for 60 s" for node in ("n1", "n2", "n3")]
    settings, first, rest = (STORIES / f"{name}.txt").read_text().partition("\n0.")
    (tmp_path / "story").write_text("\n".join([settings, *steps]) + first + rest)
    assert simulate("--replay", tmp_path / "story").count("has a cold page cache") == len(steps)
