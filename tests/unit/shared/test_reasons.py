"""Reasons survive the wire, and are found in the sentences of earlier releases."""

import pickle

import pytest

from clientctl.errors import NotDone, OutcomeUnknown, ReplyLost, error_of_unary_write
from raftd.services.leader_link import LEADER_TOO_OLD
from raftd.services.request_decoding import not_for_clients
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.reason_codec import DETAILS_BYTES_MAX, encode_reason, received_status
from raftd.shared.reasons import Reason
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.session.messages import ReadResult, failure_fields
from raftd.shared.tls.identity import Role
from raftd.shared.tls.method_roles import admin_needed
from raftd.shared.transport.client.channel import not_connected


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
    [("", Reason.MEMBER_REMOVED), ("member-left-out", Reason.MEMBER_LEFT_OUT), ("later?%=&", None)],
)
def test_a_text_counts_only_without_a_reason(sent, reason):
    text = "node 1f was removed from this cluster"
    assert received_status(errors.FAILED_PRECONDITION, text, sent).reason is reason


@pytest.mark.parametrize(
    "status",
    [
        *(
            error.status()
            for error in (errors.STOPPING, errors.NO_ANSWER, errors.USERS_CHANGED, LEADER_TOO_OLD)
        ),
        *(
            error.status()
            for error in (errors.REVISION_UNREACHABLE, errors.REPLY_TOO_LARGE, not_for_clients(9))
        ),
        errors.stands_aside("has a disk that is full, or nearly so"),
        admin_needed(Role.CLIENT),
        not_connected("[::1]:1", Reason.CONNECTION_REFUSED, "Connection refused"),
        not_connected("n1:1", Reason.CONNECTION_FAILED, "no answer"),
    ],
    ids=lambda status: status.reason.value,
)
def test_an_earlier_proxy_that_drops_the_reason_loses_nothing(status):
    received = received_status(status.code, status.text, "")
    assert (received.reason, received.details) == (status.reason, status.details)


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
