"""Each node gets the limits of a volume, in either version of the control groups."""

import os

import pytest

from bench.clusters.cluster_under_test import ClusterFailed
from bench.clusters.write_limits import WriteLimits


@pytest.mark.parametrize(
    ("root", "file", "text"),
    [
        ("fs/cgroup", "io.max", "259:0 wbps=131072000 wiops=3000"),
        ("fs/cgroup/blkio", "blkio.throttle.write_iops_device", "259:0 3000"),
    ],
)
def test_the_limit_names_the_disk_of_a_partition(tmp_path, root, file, text):
    for folder in (root, "disk/part", "dev/block"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "disk/dev").write_text("259:0\n")
    (tmp_path / "disk/part/partition").touch()
    number = tmp_path.stat().st_dev
    (tmp_path / f"dev/block/{os.major(number)}:{os.minor(number)}").symlink_to(tmp_path / "disk/part")
    WriteLimits(tmp_path, 3000, tmp_path).apply_to([7, 8])
    groups = sorted((tmp_path / root).iterdir())
    assert [(group / "cgroup.procs").read_text() for group in groups] == ["7", "8"]
    assert {(group / file).read_text() for group in groups} == {text}


def test_a_directory_in_memory_is_refused(tmp_path):
    with pytest.raises(ClusterFailed, match="on a disk"):
        WriteLimits(tmp_path, 3000, tmp_path)
