"""Which etcd a comparison takes."""

from pathlib import Path

import pytest

from bench.clusters import etcd
from bench.clusters.cluster_under_test import ClusterFailed


def program(path: Path, output: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\necho '{output}'\n")
    path.chmod(0o755)


def test_the_newest_on_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By what it says or, if it says nothing, by its name. Numbers count, not letters."""
    monkeypatch.setenv("PATH", f"{tmp_path / 'a'}:{tmp_path / 'b'}:{tmp_path / 'none'}")
    with pytest.raises(ClusterFailed, match="etcd is not on the PATH"):
        etcd.find()
    for name, output, version in (
        ("a/etcd", "etcd Version: 3.4.23", "3.4.23"),
        ("b/etcd", "etcd Version: 3.10.1", "3.10.1"),
        ("a/etcd-3.11.0", "flag provided but not defined", "3.11.0"),
        ("b/etcd45", "flag provided but not defined", "4.5"),
    ):
        program(tmp_path / name, output)
        for other in ("etcdctl", "etcd.conf", "etcd-old"):
            program(tmp_path / "b" / other, "etcd Version: 9.9.9")
        assert etcd.find() == str(tmp_path / name)
        assert etcd.version(etcd.find()) == version
