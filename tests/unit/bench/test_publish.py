"""Publishing the tables of a benchmark."""

import json
from pathlib import Path

from bench.commands.disk import measure
from bench.results.document import heading
from bench.results.publish import publish


def test_a_benchmark_has_finished_when_it_is_published(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    document = heading("compare", {}, measure(tmp_path)) | {"interrupted": False, "finished_at": "2000"}
    publish(document, lambda draw: [], [], path, None)
    assert json.loads(path.read_text())["finished_at"] > "2001"
