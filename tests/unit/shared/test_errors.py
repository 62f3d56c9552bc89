"""Errors, their outcomes, and the status of a call whose handler raises from several tasks at once."""

import pytest

from raftd.shared import errors
from raftd.shared.errors import Status, status_for
from raftd.shared.outcomes import Outcome
from raftd.shared.session.messages import Result

NOT_DONE = errors.NO_LEADER.not_done()
UNKNOWN = errors.TIMEOUT.unknown()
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


def test_an_error_makes_a_new_exception_each_time():
    made = [errors.TIMEOUT.status(), errors.TIMEOUT.not_done(), errors.TIMEOUT.unknown()]
    assert [status.known_outcome for status in made] == [None, Outcome.NOT_DONE, Outcome.UNKNOWN]
    assert all(map(errors.TIMEOUT.matches, made))
    assert errors.TIMEOUT.not_done() is not errors.TIMEOUT.not_done()


def test_an_error_matches_by_code_and_text():
    code, text = errors.TIMEOUT
    assert errors.TIMEOUT.matches(Result(code=code, text=text))
    assert not errors.TIMEOUT.matches(Result(code=errors.UNKNOWN, text=text))
    assert not errors.TIMEOUT.matches(errors.TIMEOUT_CONNECTION_LOST.status())
