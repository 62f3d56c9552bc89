"""The interfaces that a node or a proxy implements for the frontend."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import trio

from raftd.shared import errors
from raftd.shared.limits import LEADERLESS_TIMEOUTS
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, RangeRequest, TxnRequest
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call

PENDING_TTL: Final = -2
"""A marker in place of a TTL: the renewal is waiting for a slow commit, and must be requested again. No
client sees this value."""
OnRenewed = Callable[[Sequence[LeaseKeepAliveResponse]], None]


class Leadership(Protocol):
    """A server's knowledge of the cluster's leader."""

    @property
    def has_leader(self) -> bool:
        """True if a leader is known."""

    async def wait_change(self) -> None:
        """Wait until `has_leader` may have changed."""


class Backend(ABC):
    """Executes calls: `raftd.services.backend.NodeBackend`, or `proxyd.services.backend.ClusterBackend`.

    Requests and replies are serialized unless typed otherwise. All methods may raise Status. A method that
    takes a request and is not a coroutine finishes the call itself, usually later.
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
    def renew(self, leases: list[int], call: Call, done: OnRenewed) -> None:
        """Renew leases in order, stopping at the first one that is denied, and later pass the responses to
        `done`. If the very first is denied, fail the call instead. A lease that does not exist gets a TTL
        of 0. The renewal may be dropped once the call has finished."""

    @abstractmethod
    def waiting_deadline(self, deadline: float) -> float:
        """Return when to stop waiting for the cluster, given the caller's deadline on Trio's clock."""

    @abstractmethod
    def timeout_status(self) -> errors.Status:
        """Return the error for a renewal that has waited that long."""

    @abstractmethod
    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseTimeToLiveRequest."""

    @abstractmethod
    async def finish_compaction(self, call: Call) -> None:
        """Wait until the size in this server's Status shows the result of the running compaction."""

    @abstractmethod
    async def leases(self, request: bytes, call: Call) -> bytes:
        """Answer a LeaseLeasesRequest."""


def wants_leader(metadata: Mapping[str, str]) -> bool:
    """True if the client prefers an error to waiting for a leader (etcd's `WithRequireLeader`)."""
    return metadata.get("hasleader") == "true"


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
