"""What a server knows about one client."""

import math
from collections.abc import Callable, Iterable
from typing import Final

USER: Final = "user "
CERTIFICATE: Final = "certificate "
CONNECTION: Final = "connection "
PROXY: Final = "proxy "
HOST: Final = "host "
"""The beginnings of clients' names."""


class Client:
    """A client, identified by its user, or else by its certificate, or else by its connection. The counters
    are plain integers, because every call updates them."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        """Where it last called from."""
        self.is_proxy = name.startswith(PROXY)
        """A proxy's shared streams carry many clients' calls, which the proxy has already scheduled."""
        self.in_flight = 0
        """Unary calls and operations of session streams, including queued ones."""
        self.queued_bytes = 0
        self.unsent_bytes = 0
        self.streams = 0
        self.watches = 0
        self.watched_keys: dict[object, Callable[[], Iterable[bytes]]] = {}
        """For each watch stream, a function that returns the keys of its watches."""
        self.demanding_at = -math.inf
        """When the client last had many or large calls in flight (`raftd.serving.admission.lanes`)."""
        self.calls = 0
        self.received_bytes = 0
        self.sent_bytes = 0
        self.refusals = 0
        self.previous = (0, 0, 0, 0)
        """These four counters in the previous window."""

    @property
    def user(self) -> str:
        """The user's name; empty if the client has no user."""
        return self.name.removeprefix(USER) if self.name.startswith(USER) else ""

    def next_window(self) -> bool:
        """Start a new window of the counters. Return False if the client can be forgotten."""
        self.previous = (self.calls, self.received_bytes, self.sent_bytes, self.refusals)
        self.calls = self.received_bytes = self.sent_bytes = self.refusals = 0
        return bool(any(self.previous) or self.in_flight or self.streams or self.unsent_bytes)


NOBODY: Final = Client("this server")


def address_of(peer: str) -> str:
    """Return "host:port" for gRPC's "ipv4:host:port"."""
    return peer.partition(":")[2] or peer


def host_of(address: str) -> str:
    return address.rpartition(":")[0] or address
