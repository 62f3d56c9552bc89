"""A node's data is in another directory than the one that it is given."""

from contextlib import nullcontext

import pytest
from structlog.testing import capture_logs

from raftd.lifecycle.moved_data import refuse_overlooked_data
from raftd.lifecycle.restored_cluster import refuse_overlooked_restore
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


def test_a_node_does_not_start_empty_beside_the_data_of_an_etcd(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "default.etcd/member/snap").mkdir(parents=True)
    refuse_overlooked_restore(NodeConfiguration())
    (tmp_path / "default.etcd/member/snap/db").touch()
    with pytest.raises(
        StoreRefused, match=r"contains etcd data: .* --data-dir default\.raftd to start empty"
    ):
        refuse_overlooked_restore(NodeConfiguration())
    for meant in (
        {"data_dir": tmp_path / "new"},
        {"restore": "etcd.db"},
        {"initial_cluster_state": "existing"},
    ):
        refuse_overlooked_restore(NodeConfiguration(**meant))
    (tmp_path / "default.raftd").mkdir()
    (tmp_path / "default.raftd/log.mdb").touch()
    refuse_overlooked_restore(NodeConfiguration())


def test_a_new_node_does_not_start_beside_a_directory_that_it_cannot_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "default.etcd").symlink_to("default.etcd")
    with pytest.raises(StoreRefused, match="may contain a restored snapshot"):
        refuse_overlooked_restore(NodeConfiguration())
