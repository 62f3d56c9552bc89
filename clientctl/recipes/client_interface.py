"""The part of `clientctl.client.Client` that recipes use. The client imports the recipes, so importing the
client from them would be circular."""

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from clientctl.arguments.durations import Duration
from clientctl.leases import Lease
from clientctl.recipes.held_keys import HeldKeys
from clientctl.recipes.outages import Outages
from clientctl.recipes.revocations import Revocations
from clientctl.requests import Operation
from clientctl.watch import Watch
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantResponse,
    LeaseTimeToLiveResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)


class RecipeClient(Protocol):
    held_keys: HeldKeys
    outages: Outages
    revocations: Revocations

    def has_sessions(self) -> bool: ...

    async def reports_progress_early(self) -> bool: ...

    async def get(
        self,
        key: bytes,
        range_end: bytes = ...,
        *,
        min_mod_revision: int = ...,
        keys_only: bool = ...,
        limit: int = ...,
    ) -> RangeResponse: ...

    def get_pages(self, key: bytes, range_end: bytes) -> AsyncIterator[RangeResponse]: ...

    async def txn(self, compare: Iterable[Compare], success: Iterable[Operation]) -> TxnResponse: ...

    def watch(self, key: bytes, range_end: bytes = ..., *, start_revision: int) -> Watch: ...

    def lease(self, ttl: int, *, lease_id: int = ...) -> AbstractAsyncContextManager[Lease]: ...

    async def lease_grant(self, ttl: int, *, timeout: Duration | None = ...) -> LeaseGrantResponse: ...

    async def lease_time_to_live(self, lease_id: int) -> LeaseTimeToLiveResponse: ...

    async def execute_range(
        self, request: RangeRequest, *, timeout: Duration | None = ...
    ) -> RangeResponse: ...

    def execute_range_pages(
        self, request: RangeRequest, *, timeout: Duration | None = ...
    ) -> AsyncIterator[RangeResponse]: ...

    async def execute_delete(self, request: DeleteRangeRequest) -> DeleteRangeResponse: ...

    async def execute_txn(self, request: TxnRequest, *, timeout: Duration | None = ...) -> TxnResponse: ...

    def watch_request(self, request: WatchCreateRequest) -> Watch: ...
