"""The interfaces that a node or a proxy implements for the frontend."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from raftd.shared import errors
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, RangeRequest, TxnRequest
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call


class Leadership(Protocol):
    """A server's knowledge of the cluster's leader."""

    @property
    def has_leader(self) -> bool:
        """True if a leader is known."""

    async def wait_change(self) -> None:
        """Wait until `has_leader` may have changed."""


class Backend(Protocol):
    """Executes calls. Requests and replies are serialized unless typed otherwise. All methods may raise
    Status; `write` sets its outcome."""

    async def write(self, kind: Kind, request: bytes, call: Call) -> bytes:
        """Execute a command through the Raft log."""

    async def read(self, request: bytes, parsed: RangeRequest | TxnRequest, call: Call) -> Serialized:
        """Execute a range request or a read-only transaction."""

    async def renew(self, leases: list[int], call: Call) -> Sequence[LeaseKeepAliveResponse]:
        """Renew leases in order, stopping at the first one that is denied. If that is the very first, raise
        the error. A lease that does not exist gets a TTL of 0."""

    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseTimeToLiveRequest."""

    async def leases(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseLeasesRequest."""


def wants_leader(metadata: Mapping[str, str]) -> bool:
    """True if the client prefers an error to waiting for a leader (etcd's `WithRequireLeader`)."""
    return metadata.get("hasleader") == "true"


def check_leader_wanted(leadership: Leadership, metadata: Mapping[str, str]) -> None:
    """Raise Status if no leader is known and the client does not want to wait for one."""
    if not leadership.has_leader and wants_leader(metadata):
        raise errors.Status(*errors.NO_LEADER, outcome=errors.NOT_DONE_OUTCOME)
