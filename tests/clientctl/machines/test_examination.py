"""What `doctor --dir` says about machines that it cannot reach, and the commands that it suggests."""

from pathlib import Path

import pytest

from clientctl.cli.admin.remedies import place_beside
from clientctl.tools.machines.examination import examine
from clientctl.tools.members.survey import Survey
from clientctl.tools.remedies import DELIVER, Command


def test_without_ssh_a_silent_cluster_is_not_called_down(made, monkeypatch):
    async def survey(_):
        return Survey()

    monkeypatch.setenv("RAFTD_SSH", "false")
    first, *others = examine(made, survey, print).machine_problems
    assert "only seems down" in str(first)
    assert "cannot be checked by SSH" in str(others[0])


@pytest.mark.parametrize(
    ("directory", "command", "expected"),
    [
        ("certs", DELIVER, "`clientctl deliver`"),
        ("my certs", DELIVER, "`clientctl deliver --dir 'my certs'`"),
        ("other", Command("setup", "--ssh-user", "a"), "`clientctl setup --dir other --ssh-user a`"),
        ("certs", Command("alarm disarm"), "`sudo clientctl alarm disarm` on a node"),
        (
            "certs",
            Command("member replace", "my node"),
            "`sudo clientctl member replace 'my node'` on a node",
        ),
    ],
)
def test_a_remedy_works_where_it_is_printed(tmp_path, monkeypatch, directory, command, expected):
    monkeypatch.chdir(tmp_path)
    Path("certs").mkdir()
    assert place_beside(Path(directory)).format(("run ", command)) == f"run {expected}"
