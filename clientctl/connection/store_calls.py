"""The operations on keys and leases that are one request each. They need no event loop, so the command line
can run them without importing Trio."""

from abc import ABC, abstractmethod

from google.protobuf.message import Message

from clientctl.arguments.durations import Duration, whole_seconds_of
from clientctl.requests import LeaseId, check_nesting, id_of, is_read_only
from raftd.shared.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from raftd.shared.session.kinds import Kind
lazy from clientctl.errors import NotDone, OutcomeUnknown
lazy from raftd.shared.errors import UNIMPLEMENTED
lazy from raftd.shared.pb.usage_pb2 import FinishCompactionRequest, FinishCompactionResponse


class StoreCalls(ABC):
    """The methods of `clientctl.client.Client` that send one request."""

    async def compact(
        self, revision: int, *, physical: bool = False, timeout: Duration | None = None
    ) -> CompactionResponse:
        """Compact the history before `revision`.

        With `physical`, the old versions are removed at full speed, and the call returns once the server's
        size in use shows that. It can take a long time, so pass a `timeout`. If only that wait fails,
        `OutcomeUnknown` is raised, and the compaction continues.
        """
        request = CompactionRequest(revision=revision, physical=physical)
        reply = await self._write(Kind.COMPACT, request, CompactionResponse(), timeout)
        if physical:
            await self._finish_compaction(timeout)
        return reply

    async def _finish_compaction(self, timeout: Duration | None) -> None:
        try:
            await self._ask(FinishCompactionRequest(), FinishCompactionResponse(), timeout)
        except NotDone as failed:
            if failed.code != UNIMPLEMENTED:  # etcd has waited already
                unfinished = OutcomeUnknown.from_status(failed.as_status())
                unfinished.outcome_note = " (the history is compacted, but its space may not be free yet)"
                raise unfinished from None

    async def lease_grant(
        self, ttl: Duration, *, lease_id: int = 0, timeout: Duration | None = None
    ) -> LeaseGrantResponse:
        """Grant a lease of `ttl` seconds, to which keys can be attached.

        A fraction is rounded up, and the server may grant a longer TTL. It chooses the id if `lease_id` is 0.
        """
        request = LeaseGrantRequest(TTL=whole_seconds_of(ttl), ID=lease_id)
        return await self._write(Kind.LEASE_GRANT, request, LeaseGrantResponse(), timeout)

    async def lease_revoke(
        self, lease_id: LeaseId, *, timeout: Duration | None = None
    ) -> LeaseRevokeResponse:
        """Revoke a lease and delete the keys attached to it."""
        request = LeaseRevokeRequest(ID=id_of(lease_id))
        self._on_revoking(request.ID)
        return await self._write(Kind.LEASE_REVOKE, request, LeaseRevokeResponse(), timeout)

    async def lease_time_to_live(
        self, lease_id: LeaseId, *, keys: bool = False, timeout: Duration | None = None
    ) -> LeaseTimeToLiveResponse:
        """Return a lease's remaining TTL and, with `keys`, the keys attached to it.

        A TTL of -1 in the reply means that there is no such lease.
        """
        request = LeaseTimeToLiveRequest(ID=id_of(lease_id), keys=keys)
        return await self._ask(request, LeaseTimeToLiveResponse(), timeout)

    async def leases(self, *, timeout: Duration | None = None) -> LeaseLeasesResponse:
        """Return the ids of all leases."""
        return await self._ask(LeaseLeasesRequest(), LeaseLeasesResponse(), timeout)

    async def execute_put(self, request: PutRequest, *, timeout: Duration | None = None) -> PutResponse:
        """Execute a put request."""
        return await self._write(Kind.PUT, request, PutResponse(), timeout)

    async def execute_range(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: Duration | None = None
    ) -> RangeResponse:
        """Execute a range request. `min_revision` is as in `get`."""
        return await self._read(request, RangeResponse(), timeout, min_revision)

    async def execute_delete(
        self, request: DeleteRangeRequest, *, timeout: Duration | None = None
    ) -> DeleteRangeResponse:
        """Execute a delete request."""
        return await self._write(Kind.DELETE_RANGE, request, DeleteRangeResponse(), timeout)

    async def execute_txn(self, request: TxnRequest, *, timeout: Duration | None = None) -> TxnResponse:
        """Execute a transaction request."""
        check_nesting(request)
        if is_read_only(request):
            return await self._read(request, TxnResponse(), timeout)
        return await self._write(Kind.TXN, request, TxnResponse(), timeout)

    @abstractmethod
    async def _write[Reply: Message](
        self, kind: Kind, request: Message, reply: Reply, timeout: Duration | None
    ) -> Reply:
        """Execute a command exactly once. `reply` is an empty message of the expected type."""

    @abstractmethod
    async def _read[Reply: Message](
        self,
        request: RangeRequest | TxnRequest,
        reply: Reply,
        timeout: Duration | None,
        min_revision: int = 0,
    ) -> Reply:
        """Read keys."""

    @abstractmethod
    async def _ask[Reply: Message](self, request: Message, reply: Reply, timeout: Duration | None) -> Reply:
        """Execute any other read-only request."""

    def _on_revoking(self, lease_id: int) -> None:  # noqa: B027 (only a client that renews leases cares)
        """Called before a lease is revoked."""
