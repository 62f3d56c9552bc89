"""What `doctor --dir` says about machines that it cannot reach, and the commands that it suggests."""

from pathlib import Path

import pytest

from clientctl.cli.admin.doctor import remedy_beside
from clientctl.tools.machines.examination import examine
from clientctl.tools.members.survey import Survey


def test_without_ssh_a_silent_cluster_is_not_called_down(made, monkeypatch):
    async def survey(_):
        return Survey()

    monkeypatch.setenv("RAFTD_SSH", "false")
    first, *others = examine(made, survey, print).machine_problems
    assert "only seems down" in str(first)
    assert "cannot be checked by SSH" in str(others[0])


@pytest.mark.parametrize(
    ("directory", "remedy", "expected"),
    [
        ("certs", "run `clientctl deliver`", "run `clientctl deliver`"),
        ("my certs", "run `clientctl deliver`", "run `clientctl deliver --dir 'my certs'`"),
        ("other", "run `clientctl setup --ssh-user a`", "run `clientctl setup --dir other --ssh-user a`"),
        ("certs", "run `clientctl alarm disarm`", "run `sudo clientctl alarm disarm` on a node"),
        ("certs", "or `clientctl member remove 1f`", "or `sudo clientctl member remove 1f` on a node"),
    ],
)
def test_a_remedy_works_where_it_is_printed(tmp_path, monkeypatch, directory, remedy, expected):
    monkeypatch.chdir(tmp_path)
    Path("certs").mkdir()
    assert remedy_beside(Path(directory), remedy) == expected
