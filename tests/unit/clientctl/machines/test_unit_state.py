"""The state of a unit is reported once systemd has finished starting or stopping it."""

import pytest

from clientctl.tools.machines.system_python import inspection
from clientctl.tools.machines.system_python.systemd import Systemd


@pytest.mark.parametrize(
    ("phases", "state"),
    [
        ([("deactivating", "stop-sigterm"), ("activating", "start"), ("active", "running")], "active"),
        ([("deactivating", "final-sigterm"), ("inactive", "dead")], "inactive"),
        ([("activating", "auto-restart"), ("active", "running")], "activating"),
        ([("activating", "start")] * (1 + inspection.SETTLING_POLLS), "activating"),
    ],
    ids=["restart", "stop", "failing again and again", "endless start"],
)
def test_a_change_that_is_under_way_is_awaited(monkeypatch, phases, state):
    left = list(phases)

    def show(_, unit, name):
        return dict(zip(("ActiveState", "SubState"), left[0], strict=True)).get(name, "")

    monkeypatch.setattr(Systemd, "show", show)
    monkeypatch.setattr(inspection.time, "sleep", lambda _: left.pop(0))
    assert inspection.state_of("raftd@n1")["state"] == state
