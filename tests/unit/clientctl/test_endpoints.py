"""Addresses as users write them, and the order in which they are tried."""

import pytest

from clientctl.arguments.endpoints import EndpointSelector, parse_endpoint
from clientctl.config import ClientLimits
from clientctl.tls import Tls, check_transport

LIMITS = ClientLimits(redial_pause_min_s=0.02, redial_pause_max_s=0.1, leader_hints_max=4)


def choice(*addresses: str) -> EndpointSelector:
    return EndpointSelector(addresses, LIMITS, lambda: 1.0)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:2379", "127.0.0.1:2379"),
        (" localhost:1 ", "localhost:1"),
        ("http://127.0.0.1:2379", "127.0.0.1:2379"),
        ("http://127.0.0.1:2379/", "127.0.0.1:2379"),
        ("https://example.org:2379/", "example.org:2379"),
        ("[::1]:2379", "[::1]:2379"),
        (":2379", "127.0.0.1:2379"),
        ("unix:///run/a:1", "unix:///run/a:1"),
        ("http://[::1]:65535", "[::1]:65535"),
    ],
)
def test_endpoints(text: str, address: str) -> None:
    assert parse_endpoint(text) == address


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "HOST:PORT"),
        ("localhost", "HOST:PORT; the port is missing"),
        ("[::1]", "HOST:PORT; the port is missing"),
        ("a/b:1", "HOST:PORT, without a path"),
        ("http://h:1/v3", "HOST:PORT, without a path"),
        ("a:1 b:1", "separate multiple endpoints with commas"),
        ("http://joe:secret@h:1", "^endpoint 'h:1': an endpoint cannot include a user"),
        ("h:", "not a valid port"),
        ("h:0", "not a valid port"),
        ("h:65536", "not a valid port"),
        ("h:x", "not a valid port"),
        ("h:١", "not a valid port"),
        ("::1:2379", "IPv6"),
        ("ftp://h:1", "https://HOST:PORT"),
        ("unix://", "unix://PATH"),
    ],
)
def test_invalid_endpoints_are_refused(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        parse_endpoint(text)


def test_failures_try_the_next_endpoint_at_once_and_pause_after_a_round() -> None:
    """Hazard 95: pauses double up to a bound."""
    endpoints = choice("a:1", "b:1")
    seen = []
    for _ in range(8):
        seen.append((endpoints.current, round(endpoints.on_failure(), 3)))
    assert [address for address, _ in seen] == ["a:1", "b:1"] * 4
    assert [pause for _, pause in seen] == [0, 0.02, 0, 0.04, 0, 0.08, 0, 0.1]


def test_an_answer_makes_the_next_attempt_immediate() -> None:
    endpoints = choice("a:1", "b:1")
    for _ in range(5):
        endpoints.on_failure()
    endpoints.on_served()
    assert endpoints.on_failure() == 0


def test_a_redirect_is_followed_even_to_an_unlisted_leader() -> None:
    endpoints = choice("a:1", "b:1")
    assert endpoints.on_not_leader(["unix://z:1", "http://c:1"]) == 0
    assert endpoints.current == "c:1"
    endpoints.on_failure()
    assert endpoints.current == "b:1"


@pytest.mark.parametrize("leader", ["a:1", "b:1", "c:1"])
def test_a_named_leader_that_fails_is_not_dialled_again_at_once(leader: str) -> None:
    endpoints = choice("a:1", "b:1", "c:1")
    endpoints.on_not_leader([leader])
    endpoints.on_failure()
    assert endpoints.current != leader


def test_a_redirect_without_a_leader_counts_as_a_failure() -> None:
    endpoints = choice("a:1")
    assert endpoints.on_not_leader([]) == pytest.approx(0.02)
    assert endpoints.current == "a:1"


def test_circular_redirects_are_slowed_and_then_ignored() -> None:
    endpoints = choice("a:1", "b:1")
    pauses = [endpoints.on_not_leader(["http://c:1"]) for _ in range(4)]
    assert pauses == pytest.approx([0, 0, 0.02, 0.04])
    endpoints.on_not_leader(["http://c:1"])
    assert endpoints.current != "c:1"


TLS = Tls("ca.crt", "client.crt", "client.key")


@pytest.mark.parametrize(
    ("endpoint", "tls", "complaint"),
    [
        ("127.0.0.1:1", None, ""),
        ("http://localhost:1", None, ""),
        ("[::1]:1", Tls(), ""),
        ("example.org:1", TLS, ""),
        ("https://10.0.0.1:1", TLS, ""),
        (
            "10.0.0.1:1",
            None,
            r"loopback addresses only: give --cacert, --cert and --key; in Python tls=Tls\(",
        ),
        ("http://localhost.example.org:1", None, "plaintext is for loopback addresses only"),
        ("https://127.0.0.1:1", None, "needs certificates"),
        ("http://127.0.0.1:1", TLS, "plaintext, but certificates are given: use https://"),
    ],
)
def test_tls_and_endpoints_go_together(endpoint: str, tls: Tls | None, complaint: str) -> None:
    if not complaint:
        check_transport([endpoint], tls)
        return
    with pytest.raises(ValueError, match=complaint):
        check_transport([endpoint], tls)
