"""Parses the addresses of servers, and chooses the next one to dial."""

from collections.abc import Callable, Sequence
from typing import Self

from raftd.shared.settings.hosts import checked_address, split_address
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.systems import refuse_on_windows
lazy from clientctl.config import ClientLimits


class AdvertisedUrl(str):
    """A member's client URL, with the ids of the server to which it must lead (see `ExpectedServer`).

    It is a str so that `Administration` takes it wherever it takes an endpoint. It compares by its text
    alone, and any string operation on it returns a plain str, which is dialled without a check.
    """

    __slots__ = ("cluster_id", "is_member_itself", "member_id")
    cluster_id: int
    member_id: int
    is_member_itself: bool

    def __new__(
        cls, url: str, cluster_id: int, member_id: int = 0, *, is_member_itself: bool = False
    ) -> Self:
        self = super().__new__(cls, url)
        self.cluster_id, self.member_id, self.is_member_itself = cluster_id, member_id, is_member_itself
        return self


def parse_endpoint(text: str) -> str:
    """Return the address to dial, HOST:PORT, for an endpoint as users write it, with or without a scheme.

    Raises ValueError with a message for the user.
    """
    address = text.strip()
    scheme, separator, rest = address.partition("://")
    if separator:
        if socket_path(address):
            return address
        if scheme not in ("http", "https"):
            raise ValueError(
                f"endpoint {text!r}: expected http://HOST:PORT, https://HOST:PORT or unix://PATH"
            )
        address = rest.rstrip("/")
    if "@" in address:  # the part before it may be a password, which must not be printed
        raise ValueError(
            f"endpoint {address.rpartition('@')[2]!r}: an endpoint cannot include a user; give --user "
            "NAME:PASSWORD"
        )
    if address.startswith(":") and address.count(":") == 1:  # as in Go, no host means this machine
        address = f"127.0.0.1{address}"
    if problem := _problem_of(address):
        raise ValueError(f"endpoint {text!r}: {problem}")
    try:
        return checked_address(address)
    except ValueError:
        host, _ = split_address(address)
        raise ValueError(f"endpoint {text!r}: {host!r} is neither a host name nor an IP address") from None


def _problem_of(address: str) -> str:
    """Return why an address is not a valid HOST:PORT, or "" if it is valid."""
    if len(address.split()) > 1:
        return "expected HOST:PORT; separate multiple endpoints with commas"
    if "/" in address:
        return "expected HOST:PORT, without a path"
    if ":" not in address[1:] or address.endswith("]"):
        missing = "port" if address.strip(":") == address else "host"
        return f"expected HOST:PORT; the {missing} is missing" if address else "expected HOST:PORT"
    try:
        host, port = split_address(address)
    except ValueError as error:
        return str(error)
    if not port:
        return "'0' is not a valid port"
    if ":" in host and not address.startswith(f"[{host}]"):
        return "an IPv6 address must be written as [ADDRESS]:PORT"
    return ""


def scheme_of(text: str) -> str:
    """Return "http" or "https", or "" if the endpoint has no scheme."""
    scheme, separator, _ = text.strip().partition("://")
    return {"unix": "http", "unixs": "https"}.get(scheme, scheme) if separator else ""


def host_of(text: str) -> str:
    """Return the host of an endpoint, without the brackets of an IPv6 address. Raises ValueError."""
    address = parse_endpoint(text)
    return "localhost" if socket_path(address) else split_address(address)[0]


def listed(endpoints: Sequence[str]) -> tuple[str, ...]:
    """Return the endpoints one by one. A single string may hold several, separated by commas."""
    if isinstance(endpoints, str):
        return tuple(endpoint.strip() for endpoint in endpoints.split(","))
    return tuple(endpoints)


def parse_endpoints(endpoints: Sequence[str]) -> list[str]:
    """Return the addresses to dial, at least one. Raises ValueError or TypeError."""
    if not endpoints:
        raise ValueError("a client needs at least one endpoint")
    addresses = [parse_endpoint(endpoint) for endpoint in listed(endpoints)]
    if any(map(socket_path, addresses)):
        refuse_on_windows("a Unix socket", ValueError)
    return addresses


class EndpointSelector:
    """Chooses the next address to dial: the endpoints in round-robin order, or the leader that a node
    redirects to.

    When a connection ends, call `on_failure` or `on_not_leader`. Both set `current` to the next address, and
    return the seconds to wait before dialling it. `jitter` returns a factor in [0.5, 1].
    """

    def __init__(self, addresses: Sequence[str], limits: ClientLimits, jitter: Callable[[], float]) -> None:
        assert addresses, "a client needs at least one endpoint"
        self._addresses = tuple(addresses)
        self._limits = limits
        self._jitter = jitter
        self._position = 0
        self._failure_count = 0
        self._redirect_count = 0
        self._backoff_s = 0.0
        self.current = self._addresses[0]

    @property
    def has_tried_all(self) -> bool:
        """True if all other endpoints have failed since a call was last served."""
        return self._failure_count >= len(self._addresses) - 1

    @property
    def failed_rounds(self) -> int:
        """How often all endpoints have failed since a call was last served."""
        return self._failure_count // len(self._addresses)

    def on_served(self) -> None:
        """Reset the backoff, because the current connection has served a call."""
        self._failure_count = self._redirect_count = 0
        self._backoff_s = 0.0

    def on_failure(self) -> float:
        """Advance to the next endpoint, because the connection failed or its server is unavailable.

        Backs off only after all endpoints have failed in turn.
        """
        self._failure_count += 1
        self._position = (self._position + 1) % len(self._addresses)
        # A redirect may have led to the next endpoint, which has then just failed.
        if self._addresses[self._position] == self.current:
            self._position = (self._position + 1) % len(self._addresses)
        self.current = self._addresses[self._position]
        if self._failure_count % len(self._addresses):
            return 0.0
        return self._backoff()

    def on_not_leader(self, client_urls: Sequence[str]) -> float:
        """Follow a redirect to the leader. `client_urls` are the leader's URLs, or empty if the node knows no
        leader."""
        address = self.address_among(client_urls)
        if address is not None:
            self._redirect_count += 1
        if address is None or self._redirect_count > self._limits.leader_hints_max:
            return self.on_failure()
        self.current = address
        # Two nodes may redirect to each other for a while, so back off.
        return 0.0 if self._redirect_count <= 2 else self._backoff()

    def address_among(self, client_urls: Sequence[str]) -> str | None:
        """Return the address at which to dial a member with these URLs, or None if none is usable."""
        for url in client_urls:
            try:
                address = parse_endpoint(url)
            except ValueError:
                continue
            # Dial a member's Unix socket only if the user listed it. The member may be on another machine,
            # and on this one the same path may belong to any program.
            if not socket_path(address) or address in self._addresses:
                return address
        return None

    def _backoff(self) -> float:
        low, high = self._limits.redial_pause_min_s, self._limits.redial_pause_max_s
        self._backoff_s = min(max(self._backoff_s * 2, low), high)
        return self._backoff_s * self._jitter()
