"""The status of a call whose handler raises from several tasks at once."""

import pytest

from raftd.shared import errors
from raftd.shared.errors import Status, status_for

NOT_DONE = Status(*errors.NO_LEADER, outcome=errors.NOT_DONE_OUTCOME)
UNKNOWN = Status(*errors.TIMEOUT, outcome=errors.UNKNOWN_OUTCOME)
STOPPING = Status(errors.UNAVAILABLE, "the server is stopping")


@pytest.mark.parametrize(
    ("raised", "expected"),
    [
        ([NOT_DONE, STOPPING], NOT_DONE),
        ([NOT_DONE, UNKNOWN], UNKNOWN),
        ([STOPPING, ExceptionGroup("", [NOT_DONE, UNKNOWN])], UNKNOWN),
    ],
)
def test_simultaneous_statuses_are_not_a_bug(raised, expected):
    assert status_for(ExceptionGroup("", raised), pytest.fail) is expected


def test_a_bug_beside_a_status_is_logged():
    logged, bug = [], KeyError("surprise")
    assert status_for(ExceptionGroup("", [NOT_DONE, bug]), logged.append).code == errors.INTERNAL
    assert logged == [bug]
