"""The rule that compares the members' waits. Member 1 leads, and any work may wait 800 ms."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.duties.health.rule import judge
from raftd.serving.backlog import MARKS_MAX, Backlog
from raftd.shared.pb.peer_pb2 import HealthReport


def overdue(waits_ms, voters=(1, 2, 3)):
    reports = {
        member: HealthReport(recent_wait_ms=ms, longest_wait_ms=ms) for member, ms in enumerate(waits_ms, 1)
    }
    return judge(reports, voters, 1, 0.8).overdue


@pytest.mark.parametrize(
    ("waits_ms", "members"),
    [
        pytest.param([0, 0, 600], set(), id="a short wait"),
        pytest.param([0, 0, 800], {3}, id="a follower"),
        pytest.param([800, 0, 0], {1}, id="the leader"),
        pytest.param([0, 400, 1800], set(), id="a busy majority"),
        pytest.param([0, 400, 2000], {3}, id="far behind a busy majority"),
        pytest.param([9000, 9000, 9000], set(), id="shared trouble"),
        pytest.param([0, 9000], set(), id="needed, since the third is dead"),
        pytest.param([0, 0, 0, 800], {4}, id="a learner"),
    ],
)
def test_who_is_overdue(waits_ms, members):
    assert overdue(waits_ms) == members


@given(st.lists(st.integers(0, 10_000), min_size=3, max_size=5))
def test_a_majority_always_remains(waits_ms):
    assert len(waits_ms) - len(overdue(waits_ms, voters=range(1, 6))) >= 3


@pytest.mark.parametrize(
    ("second", "third", "successors"),
    [
        ({"is_stalled": True, "reached": [3]}, {"is_stalled": True}, {2}),
        ({"is_stalled": True, "reached": [3]}, {}, set()),
        ({"is_stalled": True}, {"is_stalled": True}, set()),
    ],
    ids=["the leader's paths", "one follower's path", "all paths"],
)
def test_the_leader_yields_only_to_a_member_that_would_do_better(second, third, successors):
    assert (
        judge(
            {1: HealthReport(), 2: HealthReport(**second), 3: HealthReport(**third)}, (1, 2, 3), 1, 0.8
        ).successors
        == successors
    )


def test_a_backlog_knows_recent_ages_exactly_and_the_oldest_too():
    backlog, now = Backlog(), 10 * MARKS_MAX
    for second in range(1, now + 1):
        backlog.reach(10 * second, second)
    assert [backlog.age_s(finished, now) for finished in (10 * now, 10 * now - 35, 0)] == [0, 3, now - 1]
