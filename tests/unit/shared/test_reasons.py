"""Reasons survive the wire."""

import pickle

import pytest

from clientctl.errors import NotDone, OutcomeUnknown, ReplyLost, error_of_unary_write
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.reason_codec import DETAILS_BYTES_MAX, encode_reason, received_status
from raftd.shared.reasons import Reason
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.session.messages import ReadResult, failure_fields


def test_each_reason_travels_in_a_result_with_its_details():
    details = {"problem": "a&b=c?\r\n ü"}
    for reason in Reason:
        result = ReadResult(
            1, *failure_fields(Status(errors.UNAVAILABLE, "", reason=reason, details=details))
        )
        assert (result.reason, result.status().details) == (reason, details)
        assert result.body.decode("ascii").isprintable()
        assert revision_of(result.body) == 0, "proxies look for a revision in every body"


def test_long_details_are_left_out():
    details = {"method": "x" * DETAILS_BYTES_MAX}
    status = Status(errors.UNIMPLEMENTED, "", reason=Reason.METHOD_NOT_FOUND, details=details)
    assert encode_reason(status) == "method-not-found"


@pytest.mark.parametrize(
    ("sent", "reason"),
    [("", None), ("member-left-out", Reason.MEMBER_LEFT_OUT), ("later?%=&", None)],
)
def test_no_reason_is_read_from_a_text(sent, reason):
    text = "node 1f was removed from this cluster"
    assert received_status(errors.FAILED_PRECONDITION, text, sent).reason is reason


def test_errors_with_one_text_are_told_apart():
    assert errors.FETCH_SEPARATELY.matches(errors.FETCH_SEPARATELY.status())
    assert not errors.FETCH_SEPARATELY.matches(errors.REPLY_TOO_LARGE.status())


def test_an_error_with_a_cause_still_matches_and_can_be_pickled():
    timeout = errors.TIMEOUT.status().because(errors.STOPPING.status().at("n1:1"))
    error = pickle.loads(pickle.dumps(NotDone.from_status(timeout)))
    assert str(error) == "etcdserver: request timed out: n1:1: the server is stopping"
    assert errors.TIMEOUT.matches(error)
    assert errors.root_cause(error.as_status()).reason is Reason.STOPPING


@pytest.mark.parametrize(("sent", "kind"), [("reply-lost", ReplyLost), ("", OutcomeUnknown)])
def test_only_a_lost_reply_says_that_a_write_has_happened(sent, kind):
    assert (
        type(error_of_unary_write(received_status(errors.UNKNOWN, "reply gone", sent, Outcome.UNKNOWN)))
        is kind
    )
