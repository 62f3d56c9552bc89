"""What `doctor --dir` says about machines that it cannot reach."""

from clientctl.tools.machines.examination import examine
from clientctl.tools.members.survey import Survey


def test_without_ssh_a_silent_cluster_is_not_called_down(made, monkeypatch):
    async def survey(_):
        return Survey()

    monkeypatch.setenv("RAFTD_SSH", "false")
    first, *others = examine(made, survey, print).machine_problems
    assert "only seems down" in str(first)
    assert "cannot be checked by SSH" in str(others[0])
