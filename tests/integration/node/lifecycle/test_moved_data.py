"""The configuration file names another data directory than a flag or a variable does."""

from contextlib import nullcontext

import pytest
from structlog.testing import capture_logs

from raftd.lifecycle.moved_data import refuse_overlooked_data
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.store import StoreRefused


@pytest.mark.parametrize("source", [(["--data-dir=old"], {}), ([], {"RAFTD_DATA_DIR": "old"})])
@pytest.mark.parametrize(
    ("settings", "files", "outcome"),
    [
        ('data-dir = "new"', "new/log.mdb", "has data"),
        ('data-dir = "new"', "new/n1/log.mdb", "has data"),
        ('data-dir = "new"', "new/log.mdb old/log.mdb old/NO-DATA", "has data"),
        ('data-dir = "new"\nname = "n1"', "new/log.mdb", "has data"),
        ('data-dir = "loop"', "", "cannot be read"),
        ('data-dir = "new"', "new/log.mdb old/log.mdb", "warning"),
        ('data-dir = "new"', "", "warning"),
        ('data-dir = "new"\nname = "n2"', "new/log.mdb", "warning"),
        ('data-dir = "./old/"', "", "silence"),
    ],
)
def test_a_node_does_not_start_empty_beside_its_data(tmp_path, monkeypatch, source, settings, files, outcome):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "n1.toml").write_text(settings)
    (tmp_path / "loop").symlink_to("loop")
    for file in map(tmp_path.joinpath, files.split()):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    flags, environ = source
    configuration = load(
        NodeConfiguration, "raftd", "", "", ["--config-file=n1.toml", "--name=n1", *flags], environ
    )
    starts = outcome in ("warning", "silence")
    with capture_logs() as lines, nullcontext() if starts else pytest.raises(StoreRefused, match=outcome):
        refuse_overlooked_data(configuration)
    assert ("in n1.toml" in str(lines)) == (outcome != "silence")
