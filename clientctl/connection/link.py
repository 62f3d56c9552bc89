"""The client library's connection interface, its dial functions, and the gRPC methods that it calls.

`raftd.shared.transport.client.channel.Channel` implements `Link`; tests use an in-memory implementation.
The fast start of the command line imports this module, so only dialling may import Trio.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Protocol

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message

from clientctl.tls import Credentials, Tls
from raftd.shared import errors
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS
from raftd.shared.pb import rpc_pb2, table_pb2
from raftd.shared.settings.networks import Networks
lazy from raftd.shared.pb import usage_pb2
lazy from raftd.shared.transport.client.channel import connect
lazy from raftd.shared.transport.options import CLIENT_OPTIONS
lazy from raftd.shared.transport.stream import MessageStream


class Link(Protocol):
    """A connection to one server. Calls raise `raftd.shared.errors.Status`."""

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Call a unary method; `timeout` in seconds."""

    def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Call a streaming method. Leaving the context ends the call."""


class WrappedLink:
    """The base of a link that adds something, such as credentials, to the calls on another link."""

    def __init__(self, wrapped: Link) -> None:
        self.wrapped = wrapped


def unwrapped(link: Link) -> Link:
    """Return the innermost link, whose calls carry no password and no token."""
    while isinstance(link, WrappedLink):
        link = link.wrapped
    return link


Dial = Callable[[str], AbstractAsyncContextManager[Link]]
"""Opens a connection to an address (`host:port`)."""


def dial(address: str) -> AbstractAsyncContextManager[Link]:
    """Open a dedicated plaintext connection on loopback."""
    return connect(address, isolated=True)


def dialling(tls: Tls | None, networks: Networks = ()) -> Dial:
    """Return a dial function that uses `tls` if given, or else plaintext, on loopback and `networks` only.
    Raises ValueError for invalid files."""
    if not tls and networks:
        return partial(connect, options=CLIENT_OPTIONS._replace(plaintext_networks=networks), isolated=True)
    if not tls:
        return dial
    return partial(connect, credentials=Credentials(tls).present, isolated=True)


def _methods(services: Any, name: str) -> Mapping[str, MethodDescriptor]:
    methods: Mapping[str, MethodDescriptor] = services[name].methods_by_name
    return methods


KV = _methods(rpc_pb2.DESCRIPTOR.services_by_name, "KV")
WATCH = _methods(rpc_pb2.DESCRIPTOR.services_by_name, "Watch")
LEASE = _methods(rpc_pb2.DESCRIPTOR.services_by_name, "Lease")
CLUSTER = _methods(rpc_pb2.DESCRIPTOR.services_by_name, "Cluster")
MAINTENANCE = _methods(rpc_pb2.DESCRIPTOR.services_by_name, "Maintenance")
LEADER_TABLE = _methods(table_pb2.DESCRIPTOR.services_by_name, "LeaderTable")

REQUIRE_LEADER = {"hasleader": "true"}
"""Metadata that makes a server end a stream when it loses its leader; otherwise the stream just goes
silent."""
REQUIRE_HEALTH = {**REQUIRE_LEADER, HAS_OTHER_ENDPOINTS: "true"}
"""The same for a client that has other endpoints, and so need not wait for a member that is behind."""
REFUSALS = frozenset({errors.UNIMPLEMENTED, errors.PERMISSION_DENIED, errors.UNAUTHENTICATED})
"""Status codes that reject every stream of a kind, so a retry would not help."""

_METHOD_OF: Mapping[type, MethodDescriptor] = {
    rpc_pb2.PutRequest: KV["Put"],
    rpc_pb2.RangeRequest: KV["Range"],
    rpc_pb2.DeleteRangeRequest: KV["DeleteRange"],
    rpc_pb2.TxnRequest: KV["Txn"],
    rpc_pb2.CompactionRequest: KV["Compact"],
    rpc_pb2.LeaseGrantRequest: LEASE["LeaseGrant"],
    rpc_pb2.LeaseRevokeRequest: LEASE["LeaseRevoke"],
    rpc_pb2.LeaseTimeToLiveRequest: LEASE["LeaseTimeToLive"],
    rpc_pb2.LeaseLeasesRequest: LEASE["LeaseLeases"],
}
_LOCAL_REQUESTS = frozenset(
    {"AuthenticateRequest", "DefragmentRequest", "HashKVRequest", "HashRequest", "StatusRequest"}
)
"""The requests that a server answers without a leader."""


def method_of(request: Message) -> MethodDescriptor:
    """Return the unary method that takes this request."""
    if (method := _METHOD_OF.get(type(request))) is not None:
        return method
    # Short commands do not need `usage_pb2`, and would start later for importing it.
    assert isinstance(request, usage_pb2.FinishCompactionRequest), type(request)
    usage: ServiceDescriptor = usage_pb2.DESCRIPTOR.services_by_name["Usage"]
    return usage.methods_by_name["FinishCompaction"]


def needs_leader(request: Message) -> bool:
    """False for the requests that a server can answer while it is cut off."""
    if isinstance(request, rpc_pb2.RangeRequest | rpc_pb2.TxnRequest):
        return not is_serializable(request)
    if isinstance(request, rpc_pb2.MemberListRequest):
        return request.linearizable
    return request.DESCRIPTOR.name not in _LOCAL_REQUESTS
