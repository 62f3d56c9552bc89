"""What a member does about its observations."""

import pytest

from raftd.duties.health.rule import GRACE_S, HealthState, Observations, decide
from raftd.node.health import HealthCondition, Work
from raftd.shared.pb.peer_pb2 import LeadersView

OVERDUE = Observations(LeadersView(is_overdue=True), is_late=True)
SLOW_DISK = OVERDUE._replace(cause=HealthCondition.SLOW_DISK)
SERVES, YIELDS, REFUSES = (False, False), (True, False), (True, True)


@pytest.mark.parametrize(
    ("seen", "at_first", "after_grace"),
    [
        (OVERDUE, YIELDS, YIELDS),
        (SLOW_DISK, YIELDS, YIELDS),
        (SLOW_DISK._replace(view=LeadersView(is_unheard=True)), YIELDS, YIELDS),
        (OVERDUE._replace(is_dispensable=False), SERVES, SERVES),
        (OVERDUE._replace(stalled=[Work.FORWARDED]), REFUSES, REFUSES),
        (OVERDUE._replace(stalled=[Work.ENTRIES]), YIELDS, REFUSES),
        (Observations(LeadersView(is_unheard=True)), SERVES, SERVES),
        (
            Observations(LeadersView(is_unheard=True), is_late=True),
            YIELDS,
            REFUSES,
        ),
        (Observations(has_flag=True, is_dispensable=False), SERVES, REFUSES),
        (Observations(has_flag=True, is_dispensable=False, do_others_serve=False), SERVES, SERVES),
    ],
)
def test_only_a_member_that_cannot_serve_refuses_its_clients(seen, at_first, after_grace):
    health_state = HealthState()
    for now, expected in (0, at_first), (GRACE_S, after_grace):
        health_state = decide(health_state, seen, now)
        assert (health_state.is_out_of_rotation, health_state.refuses_clients) == expected
    assert decide(health_state, Observations(LeadersView()), GRACE_S) == HealthState()
