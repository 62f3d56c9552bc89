"""The check that a client machine reaches the cluster."""

import math

import pytest

from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.verify import verification

WAIT_S = 120


class SlowMachine:
    """Stands for both the connection and the clock."""

    def __init__(self, call_s):
        self.call_s, self.now = call_s, 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def call(self, function, *, key, wait_s):
        self.sleep(min(self.call_s, wait_s))
        return "" if self.call_s < wait_s else "timed out"


@pytest.mark.parametrize("call_s", [1, 6, 25])
def test_a_client_machine_on_a_slow_path_passes(monkeypatch, call_s):
    monkeypatch.setattr(verification, "time", machine := SlowMachine(call_s))
    verification.check_client("app", machine, WAIT_S, print)


def test_a_client_machine_that_is_cut_off_fails_in_time(monkeypatch):
    monkeypatch.setattr(verification, "time", machine := SlowMachine(math.inf))
    with pytest.raises(Refused, match="cannot reach the cluster"):
        verification.check_client("app", machine, WAIT_S, print)
    assert WAIT_S <= machine.now <= WAIT_S + 2 * verification.CALL_TIMEOUT_MIN_S
