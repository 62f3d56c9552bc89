"""The client library: `async with Client(endpoints) as client: await client.put(b"k", b"v")`, on Trio.

The operations of all tasks share one session and one stream, and are sent in batches. Replies are etcd's
protobuf messages (`raftd.shared.pb.rpc_pb2`: PutResponse, RangeResponse, …), typed by their stubs.
"""

import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, tzinfo
from types import TracebackType
from typing import Self, TypeVar

import trio
from google.protobuf.message import Message

from clientctl import lock as locks
from clientctl.cache import Cache
from clientctl.config import (
    ELECTION_TTL_S,
    LOCK_TTL_S,
    STALE_AFTER_S,
    TIMEOUT_S,
    ClientLimits,
    LeaseLimits,
    PipelineLimits,
    SessionLimits,
    WatchLimits,
)
from clientctl.connection import link as links
from clientctl.connection import unary
from clientctl.connection.administration import Administration
from clientctl.connection.endpoints import parse_endpoints
from clientctl.connection.lifetime import CLOSED, Lifetime
from clientctl.connection.operations import Begun, Operations
from clientctl.connection.pipeline_driver import PipelineDriver
from clientctl.connection.shared_link import SharedLink
from clientctl.connection.watch_stream import WatchStreams
from clientctl.election import Election
from clientctl.errors import KeyValueError
from clientctl.internal.kv_interface import Keys
from clientctl.leases import Lease, LeaseKeeper, renew_once
from clientctl.requests import (
    Consistency,
    Data,
    LeaseId,
    Operation,
    SortOrder,
    SortTarget,
    WatchFilter,
    check_nesting,
    delete_request,
    id_of,
    is_read_only,
    put_request,
    range_request,
    to_bytes,
    txn_request,
    watch_request,
)
from clientctl.schedule import Schedule, Times
from clientctl.session_stream.pipeline import Pipeline
from clientctl.session_stream.session import Session
from clientctl.tls import Tls
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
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
    WatchCreateRequest,
)
from raftd.shared.session_stream.messages import Kind

_Reply = TypeVar("_Reply", bound=Message)


class Client(Administration, Keys):
    """A client of proxyd, of raftd nodes, or of etcd, for Trio. Use it as an async context manager, from any
    number of tasks.

    `endpoints` are "host:port", "http://host:port" or "https://host:port". The client uses the first one that
    works, and the next one when that fails. Among raftd nodes it moves to the leader by itself.
    `tls` is needed for all but loopback addresses. Its files are read here, and again when they have changed.
    `user` and `password` sign in where authentication is enabled, again and again if need be.
    `timeout` is the seconds for each operation that has no timeout of its own.
    `dial_timeout` is the seconds without any connection after which pending operations fail. Without it they
    wait until their own timeouts.
    Invalid arguments, here and in every operation, raise ValueError or TypeError.

    A write is executed exactly once, over any change of connection or leader, while the client lives. etcd
    has no sessions, so there a write is sent once.

    Every operation raises `clientctl.errors.NotDone` when nothing has changed for certain; `InvalidRequest`,
    which is one, says that the server refuses the request as it is. A write also raises `OutcomeUnknown`. The
    outcome of a cancelled write is unknown too. It may take effect late, while older writes of this client
    are pending. Once they have ended, the next successful write rules that out (not with etcd).
    """

    def __init__(
        self,
        endpoints: Sequence[str] = ("127.0.0.1:2379",),
        *,
        timeout: float = TIMEOUT_S,
        dial_timeout: float = math.inf,
        tls: Tls | None = None,
        user: str = "",
        password: str = "",
        dial: links.Dial | None = None,
        pipeline_limits: PipelineLimits | None = None,
        session_limits: SessionLimits | None = None,
        limits: ClientLimits | None = None,
        watch_limits: WatchLimits | None = None,
        lease_limits: LeaseLimits | None = None,
    ) -> None:
        addresses = parse_endpoints(endpoints)
        signed_in = None
        if user:
            # Imported here, because most clients have none, and a command should start fast.
            from clientctl.user import User

            signed_in = User(user, password)
        super().__init__(endpoints, timeout, dial, tls, dial_timeout, signed_in)
        self._limits = limits or ClientLimits()
        self._lease_limits = lease_limits or LeaseLimits()
        self._pipeline = Pipeline(pipeline_limits)
        self._session = Session(self._pipeline, session_limits)
        self._session_link = SharedLink(addresses, self._dial, self._limits, dial_timeout)
        self._driver = PipelineDriver(self._session_link, self._pipeline)
        # Watches have their own connection, so that a failed call does not interrupt them.
        self._watch_link = SharedLink(addresses, self._dial, self._limits, dial_timeout)
        self._side_link = SharedLink(addresses, self._dial, self._limits, dial_timeout)
        self._watches = WatchStreams(self._watch_link, watch_limits or WatchLimits())
        self._keeper = LeaseKeeper(self._side_link, self._lease_limits)
        self._operations = Operations(
            self._pipeline, self._session, self._driver, self._side_link, self._limits
        )
        self._stack = AsyncExitStack()
        self._lifetime = Lifetime()

    async def __aenter__(self) -> Self:
        self._lifetime.begin()
        async with AsyncExitStack() as stack:
            nursery = self._nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            for link in (self._session_link, self._watch_link, self._side_link):
                nursery.start_soon(link.run)
            for part in (self._pipeline, self._driver, self._watches, self._keeper):
                nursery.start_soon(part.run)
            stack.callback(self._close)
            stack.push_async_exit(self._close_session)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        if isinstance(error, trio.Cancelled | BaseExceptionGroup):
            # It may come from the client's own nursery, which then has to see it.
            return await self._stack.__aexit__(kind, error, traceback)
        # The nursery would wrap the caller's exception in a group.
        await self._stack.__aexit__(None, None, None)
        return None

    async def _close_session(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and self._pipeline.connected:
            await self._session.close(trio.current_time() + self._limits.close_timeout_s)

    def _close(self) -> None:
        """End the operations that other tasks still wait for."""
        self._lifetime.end()
        self._pipeline.shut(errors.UNAVAILABLE, CLOSED)

    def continue_session(self, session: int) -> None:
        """Continue a session of which nobody knows the result of the first command. This client's first write
        has to be the same command. Call this before the client is entered."""
        self._session.resume(session)

    # Keys

    async def put(
        self,
        key: Data,
        value: Data = b"",
        *,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        lease: LeaseId = 0,
        ttl: int = 0,
        timeout: float | None = None,
    ) -> PutResponse:
        """Set `key` to `value`. With `prev_kv` the reply has the previous key and value.

        `ignore_value` makes a new version of an existing key with the same value. The key is deleted at the
        end of `lease`, or after `ttl` seconds by a lease of its own. `ignore_lease` keeps the present lease.
        """
        if id_of(lease) and ttl:
            raise ValueError("lease and ttl exclude each other")
        if ttl:
            lease = (await self.lease_grant(ttl, timeout=timeout)).ID
        request = put_request(
            key, value, prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease, lease=lease
        )
        return await self.execute_put(request, timeout=timeout)

    async def get(
        self,
        key: Data,
        range_end: Data | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        limit: int = 0,
        revision: int = 0,
        sort_by: SortTarget = "key",
        order: SortOrder = "none",
        consistency: Consistency = "linearizable",
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
        min_revision: int = 0,
        timeout: float | None = None,
    ) -> RangeResponse:
        """Read one key, or a range of keys: from `key` up to but without `range_end`, all that start with
        `key` (`prefix`), or all from `key` on (`from_key`).

        `limit` 0 or below means no limit, as in etcd. `revision` 0 reads the present, another one the past.
        A "linearizable" read sees every write that was acknowledged before it. A "serializable" one returns
        the present state of one node at once. `min_revision` waits until the node has reached that revision,
        so that a client reads its own writes; etcd ignores it.
        """
        request = range_request(
            key,
            range_end,
            prefix=prefix,
            from_key=from_key,
            limit=limit,
            revision=revision,
            sort_by=sort_by,
            order=order,
            consistency=consistency,
            keys_only=keys_only,
            count_only=count_only,
            min_mod_revision=min_mod_revision,
            max_mod_revision=max_mod_revision,
            min_create_revision=min_create_revision,
            max_create_revision=max_create_revision,
        )
        return await self.execute_range(request, min_revision=min_revision, timeout=timeout)

    async def delete(
        self,
        key: Data,
        range_end: Data | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        prev_kv: bool = False,
        timeout: float | None = None,
    ) -> DeleteRangeResponse:
        """Delete one key or a range of keys, given as in `get`.

        The reply has their count, and with `prev_kv` also the deleted keys and values.
        """
        request = delete_request(key, range_end, prefix=prefix, from_key=from_key, prev_kv=prev_kv)
        return await self.execute_delete(request, timeout=timeout)

    async def txn(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[Operation] = (),
        failure: Iterable[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResponse:
        """Do all operations of `success` if every comparison holds, else those of `failure`, atomically.

        `clientctl.requests` builds the parts: `compare`, `put_request`, `range_request`, `delete_request` and
        `txn_request`. `succeeded` in the reply is true if `success` was done.
        """
        return await self.execute_txn(txn_request(compare, success, failure), timeout=timeout)

    # History

    def watch(
        self,
        key: Data,
        range_end: Data | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        filters: Iterable[WatchFilter] = (),
        progress_notify: bool = False,
        fragment: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watch one key or a range of keys, given as in `get`. The result is an iterator of events
        (`raftd.shared.pb.kv_pb2`), and a context manager.

        The watch begins now, or at `start_revision`. Events come complete and in order, whatever happens to
        servers and connections. `clientctl.errors.Compacted` ends the watch if the next events are compacted,
        and `NotDone` if no server opens it within `timeout` seconds, by default the client's.

        `prev_kv` adds the previous key and value. `filters` leaves puts or deletes out. `progress_notify`
        asks for answers without events while nothing happens; `Watch.receive` returns them. `fragment` lets
        the server send large answers in pieces.
        """
        request = watch_request(
            key,
            range_end,
            prefix=prefix,
            from_key=from_key,
            start_revision=start_revision,
            prev_kv=prev_kv,
            filters=filters,
            progress_notify=progress_notify,
            fragment=fragment,
        )
        self._lifetime.check()
        return self._watches.make(request, self._timeout if timeout is None else timeout)

    def watch_request(self, request: WatchCreateRequest) -> Watch:
        """Begin a watch, as `watch`, from a request. It waits for a server without a time limit."""
        self._lifetime.check()
        return self._watches.make(request)

    def cache(self, prefix: Data, *, stale_after: float = STALE_AFTER_S) -> Cache:
        """Keep the keys under `prefix` in a read-only mapping while the block runs.

        It survives failovers and compactions. `wait(revision)` waits until it shows a write, and `is_stale`
        is true while no server has confirmed it for `stale_after` seconds.
        """
        self._lifetime.check()
        return Cache(self, self._nursery, to_bytes(prefix), stale_after)

    async def compact(
        self, revision: int, *, physical: bool = False, timeout: float | None = None
    ) -> CompactionResponse:
        """Compact the history before `revision`. `physical` waits until it is deleted from the disk."""
        request = CompactionRequest(revision=revision, physical=physical)
        return await self._write(Kind.COMPACT, request, CompactionResponse(), timeout)

    # Leases

    async def lease_grant(
        self, ttl: int, *, lease_id: int = 0, timeout: float | None = None
    ) -> LeaseGrantResponse:
        """Grant a lease of `ttl` seconds, to which keys can be attached.

        The server may grant a longer time. It chooses the id if `lease_id` is 0.
        """
        request = LeaseGrantRequest(TTL=ttl, ID=lease_id)
        return await self._write(Kind.LEASE_GRANT, request, LeaseGrantResponse(), timeout)

    async def lease_revoke(self, lease_id: LeaseId, *, timeout: float | None = None) -> LeaseRevokeResponse:
        """End a lease, and delete the keys that are attached to it."""
        request = LeaseRevokeRequest(ID=id_of(lease_id))
        return await self._write(Kind.LEASE_REVOKE, request, LeaseRevokeResponse(), timeout)

    async def lease_keep_alive(
        self, lease_id: LeaseId, *, timeout: float | None = None
    ) -> LeaseKeepAliveResponse:
        """Renew a lease once. A TTL of 0 in the reply means that there is no such lease."""
        return await unary.attempt(
            self._side_link,
            self._limits,
            lambda link, _: renew_once(link, id_of(lease_id)),
            self._deadline(timeout),
            is_read=True,
        )

    async def lease_time_to_live(
        self, lease_id: LeaseId, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseTimeToLiveResponse:
        """Return the time that a lease has left, and with `keys` the keys that are attached to it.

        A TTL of -1 in the reply means that there is no such lease.
        """
        request = LeaseTimeToLiveRequest(ID=id_of(lease_id), keys=keys)
        return await self._operations.ask(request, LeaseTimeToLiveResponse(), self._deadline(timeout))

    async def leases(self, *, timeout: float | None = None) -> LeaseLeasesResponse:
        """Return the ids of all leases."""
        return await self._operations.ask(
            LeaseLeasesRequest(), LeaseLeasesResponse(), self._deadline(timeout)
        )

    @asynccontextmanager
    async def lease(self, ttl: int, *, lease_id: int = 0) -> AsyncIterator[Lease]:
        """Grant a lease, keep it alive while the block runs, and revoke it afterwards.

        If the lease is lost, the block is cancelled, and leaving it raises `LeaseLost`.
        """
        asked_at = trio.current_time()
        grant = await self.lease_grant(ttl, lease_id=lease_id)
        try:
            async with self.keep_lease(grant.ID, grant.TTL, granted_at=asked_at) as lease:
                yield lease
        finally:
            timeout_s = self._lease_limits.release_timeout_s
            # When the server cannot be told in time, the lease expires by itself.
            with trio.CancelScope(shield=True), suppress(KeyValueError):
                await self.lease_revoke(grant.ID, timeout=timeout_s)

    def keep_lease(
        self, lease_id: int, ttl: int, *, granted_at: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """Keep an existing lease alive while the block runs, as `lease` does, but do not revoke it.

        It was granted or renewed for `ttl` seconds at `granted_at` (Trio's clock), or just now.
        """
        self._lifetime.check()
        at = trio.current_time() if granted_at is None else granted_at
        return self._keeper.kept(lease_id, ttl, at)

    # Locks and elections

    def lock(
        self, name: Data, *, ttl: int = LOCK_TTL_S, lease: Lease | None = None, timeout: float | None = None
    ) -> AbstractAsyncContextManager[locks.Lock]:
        """Hold the lock `name` while the block runs: `async with client.lock("name"):`.

        If this client crashes, the lock ends `ttl` seconds later. If no server answers for so long, the lock
        is lost: the block is cancelled, and leaving it raises `LeaseLost`. The lock has a lease of its own,
        or uses `lease`. Raises `WaitTimeout` if another client still holds it after `timeout` seconds; with
        `timeout=0` this is a try-lock.
        """
        return locks.hold(self, to_bytes(name), ttl, lease, self._lease_limits, timeout)

    def election(self, name: Data, *, ttl: int = ELECTION_TTL_S) -> Election:
        """Return the election `name`: `async with client.election("name").campaign("me"):`.

        One candidate leads at a time, in the order in which they came. `ttl` is as in `lock`.
        """
        return Election(self, to_bytes(name), ttl, self._lease_limits)

    def every(
        self,
        name: Data,
        *,
        seconds: float | None = None,
        cron: str | None = None,
        timezone: tzinfo = UTC,
        skip_missed: bool = False,
    ) -> Schedule:
        """Iterate over the ticks of a schedule that this worker claims. Each goes to exactly one of all the
        workers that use `name`, which is the key that stores the last run.

        Ticks are due at multiples of `seconds` since 1970, or by a `cron` expression in `timezone`. Ticks
        that were due while no worker was waiting come at once, oldest first; with `skip_missed` only the
        latest does. A tick is not repeated if its worker dies. Each is a `clientctl.schedule.Tick`, with a
        fencing token. The first step raises `NotDone` if no server answers; later outages are waited out.
        """
        times = Times(seconds, cron, timezone)
        return Schedule(self, to_bytes(name), times, self._lease_limits, skip_missed=skip_missed)

    # The same operations, from requests

    async def execute_put(self, request: PutRequest, *, timeout: float | None = None) -> PutResponse:
        """Do a put."""
        return await self._write(Kind.PUT, request, PutResponse(), timeout)

    async def execute_range(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: float | None = None
    ) -> RangeResponse:
        """Do a read. `min_revision` is as in `get`."""
        return await self._read(request, RangeResponse(), timeout, min_revision)

    async def execute_delete(
        self, request: DeleteRangeRequest, *, timeout: float | None = None
    ) -> DeleteRangeResponse:
        """Do a delete."""
        return await self._write(Kind.DELETE_RANGE, request, DeleteRangeResponse(), timeout)

    async def execute_txn(self, request: TxnRequest, *, timeout: float | None = None) -> TxnResponse:
        """Do a transaction."""
        check_nesting(request)
        if is_read_only(request):
            return await self._read(request, TxnResponse(), timeout)
        return await self._write(Kind.TXN, request, TxnResponse(), timeout)

    # Operations that no task waits for

    def begin_writes(self, kind: Kind, writes: Sequence[Begun], *, timeout: float | None = None) -> int:
        """Begin commands from serialized requests, for callers with thousands of them under way at once.

        Returns the count of commands that were begun, from the first on. Each one's callback gets the
        serialized reply, or the exception that a waiting method would raise. A callback must not wait, and
        may begin further operations. The callbacks of the other commands are never called: they would have
        had to wait for room. No command is begun before the client's first write, or against etcd.
        """
        return self._operations.begin_writes(kind, writes, self._deadline(timeout))

    def begin_reads(self, reads: Sequence[Begun], *, timeout: float | None = None) -> int:
        """Begin reads from serialized RangeRequests, as `begin_writes` begins commands."""
        return self._operations.begin_reads(reads, self._deadline(timeout))

    def _deadline(self, timeout: float | None) -> float:
        self._lifetime.check()
        return trio.current_time() + (self._timeout if timeout is None else timeout)

    async def _write(self, kind: Kind, request: Message, reply: _Reply, timeout: float | None) -> _Reply:
        return await self._operations.write(kind, request, reply, self._deadline(timeout))

    async def _read(
        self, request: RangeRequest | TxnRequest, reply: _Reply, timeout: float | None, min_revision: int = 0
    ) -> _Reply:
        return await self._operations.read(request, reply, self._deadline(timeout), min_revision)
