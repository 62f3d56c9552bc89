"""`bench kubernetes` on a small cluster."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from bench.main import main
from raftd.testing import Cluster

SIZE = (
    "--nodes",
    "40",
    "--pods",
    "30",
    "--changes",
    "20",
    "--watchers",
    "2",
    "--page",
    "7",
    "--seconds",
    "1",
)


@pytest.mark.slow
def test_everybody_sees_every_change(etcd: Cluster, tmp_path: Path) -> None:
    etcd.client().put("/registry/pods/default/0000001", "real")
    for _ in range(2):
        flags = ("--endpoints", etcd.endpoint, *SIZE, "--json", str(tmp_path / "figures"))
        ended = CliRunner().invoke(main, ["kubernetes", *flags])
        assert ended.exit_code == 0, ended.output
        figures = json.loads((tmp_path / "figures").read_text())["operations"]
        counts = {name: its["operations"] for name, its in figures.items()}
        assert counts.pop("pages") > 0
        assert counts == {"renewals": 4, "changes": 20, "events": 2 * 24}
        assert not any(its["errors"] for its in figures.values())
        assert etcd.client().get_dict("") == {b"/registry/pods/default/0000001": b"real"}


def test_a_server_that_is_not_there(etcd: Cluster) -> None:
    etcd.members[0].kill()
    ended = CliRunner().invoke(main, ["kubernetes", "--endpoints", etcd.endpoint, *SIZE])
    assert (ended.exit_code, ended.output.count("Error: ")) == (1, 1)
