"""A cluster that is unfit for a benchmark is reported with the reason."""

from pathlib import Path
from unittest import mock

import pytest

from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.layout import open_layout, plan
from bench.trials.trial import FailoverRun
from raftd.shared.pb.rpc_pb2 import StatusResponse
from raftd.shared.ports import PortGuard


async def test_nodes_that_do_not_answer_are_named(tmp_path: Path) -> None:
    guard = PortGuard()
    try:
        cluster = ClusterUnderTest(plan(tmp_path, open_layout(tmp_path, 2, 0, guard)), None, {}, {})
        with pytest.raises(ClusterFailed, match=r"in agreement after .*: n1, n2 did not answer"):
            await cluster.until_steady(0.5, 0)
    finally:
        guard.close()


async def test_a_trial_begins_although_its_leader_answers_only_one_poll(tmp_path, autojump_clock):
    class Begun(Exception):
        pass

    guard = PortGuard()
    try:
        cluster = ClusterUnderTest(plan(tmp_path, open_layout(tmp_path, 1, 0, guard)), None, {}, {})
    finally:
        guard.close()
    polls = [{}, {"n1": StatusResponse(header={"member_id": 7}, leader=7, raftTerm=3)}, {}]
    run = FailoverRun(cluster, mock.Mock(), mock.Mock(), 1.0, False, mock.Mock(), b"keys")
    with (
        mock.patch.object(ClusterUnderTest, "statuses", side_effect=polls),
        mock.patch.object(FailoverRun, "_follow_logs", side_effect=Begun),
        pytest.raises(Begun),
    ):
        await run.trial(0)
