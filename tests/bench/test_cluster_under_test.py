"""A cluster that is unfit for a benchmark is reported with the reason."""

from pathlib import Path

import pytest

from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.layout import open_layout, plan
from raftd.shared.process.ports import PortGuard


async def test_nodes_that_do_not_answer_are_named(tmp_path: Path) -> None:
    guard = PortGuard()
    try:
        cluster = ClusterUnderTest(plan(tmp_path, open_layout(tmp_path, 2, 0, guard)), None, {}, {})
        with pytest.raises(ClusterFailed, match=r"in agreement after .*: n1, n2 did not answer"):
            await cluster.until_steady(0.5, 0)
    finally:
        guard.close()
