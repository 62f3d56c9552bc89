"""The interfaces that a node or a proxy implements for the frontend."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Protocol

import trio

from raftd.shared import errors
from raftd.shared.limits import LEADERLESS_TIMEOUTS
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


class Backend(ABC):
    """Executes calls: `raftd.services.backend.NodeBackend`, or `proxyd.services.backend.ClusterBackend`.

    Requests and replies are serialized unless typed otherwise. All methods may raise Status. Those that are
    not coroutines finish their call, usually later. They begin with `check_leader_wanted`.
    """

    @abstractmethod
    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        """Execute a command through the Raft log. A failure has an outcome."""

    @abstractmethod
    def get(self, request: bytes, key: bytes, serializable: bool, call: Call) -> None:
        """Execute a range request for the latest version of one key."""

    @abstractmethod
    def read(self, request: bytes, parsed: RangeRequest | TxnRequest, call: Call) -> None:
        """Execute any range request, or a read-only transaction."""

    @abstractmethod
    async def renew(self, leases: list[int], call: Call) -> Sequence[LeaseKeepAliveResponse]:
        """Renew leases in order, stopping at the first one that is denied. If that is the very first, raise
        the error. A lease that does not exist gets a TTL of 0."""

    @abstractmethod
    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseTimeToLiveRequest."""

    @abstractmethod
    async def leases(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseLeasesRequest."""


def wants_leader(metadata: Mapping[str, str]) -> bool:
    """True if the client prefers an error to waiting for a leader (etcd's `WithRequireLeader`)."""
    return metadata.get("hasleader") == "true"


def check_leader_wanted(leadership: Leadership, metadata: Mapping[str, str]) -> None:
    """Raise Status if no leader is known and the client does not want to wait for one."""
    if not leadership.has_leader and wants_leader(metadata):
        raise errors.NO_LEADER.not_done()


async def fail_without_leader(leadership: Leadership, election_timeout_s: float) -> None:
    """Raise Status once no leader has been known for a few election timeouts. This ends a stream whose client
    wants a leader, so that it can continue at another server."""
    while True:
        while leadership.has_leader:
            await leadership.wait_change()
        with trio.move_on_after(LEADERLESS_TIMEOUTS * election_timeout_s):
            while not leadership.has_leader:
                await leadership.wait_change()
        if not leadership.has_leader:
            raise errors.NO_LEADER.status()
