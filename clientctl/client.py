"""The Trio client: `async with Client(endpoints) as client: await client.put(b"k", b"v")`.

All tasks share one session and one stream, and their operations are sent in batches. Replies are etcd's
protobuf messages (`raftd.shared.pb.rpc_pb2`: PutResponse, RangeResponse, …), with type stubs.
"""

import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from datetime import UTC, tzinfo
from functools import cached_property, partial
from os import PathLike
from types import TracebackType
from typing import Self, overload

import trio
from google.protobuf.message import Message

from clientctl import lock as locks
from clientctl.arguments.configured_client import arguments_of
from clientctl.arguments.durations import Duration, key_ttl_of, timeout_of, ttl_of
from clientctl.arguments.endpoints import parse_endpoints
from clientctl.arguments.key_ranges import key_range, name_of
from clientctl.config import (
    ELECTION_TTL_S,
    JOB_RETRY_DELAY_MAX_S,
    JOB_RETRY_DELAY_S,
    LEAD_TTL_S,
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
from clientctl.connection.administration import Administration
from clientctl.connection.fork_detection import Seen
from clientctl.connection.lifetime import CLOSED, AsyncOnly, Lifetime
from clientctl.connection.operations import CallbackRequest, Operations
from clientctl.connection.pipeline_driver import PipelineDriver
from clientctl.connection.shared_link import SharedLink
from clientctl.connection.store_calls import StoreCalls
from clientctl.connection.watch_stream import WatchStreams
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.handles.blocks import TrioBlock, trio_block
from clientctl.handles.failures import cluster_failures
from clientctl.handles.suspensions import Moment
from clientctl.keys import Keys
from clientctl.leases import Lease, LeaseKeeper, renew_once
from clientctl.recipes.held_keys import HeldKeys
from clientctl.recipes.key_dict import KeyDict
from clientctl.recipes.outages import Outages
from clientctl.recipes.revocations import Revocations
from clientctl.recipes.update import Update, UpdateTurns
from clientctl.recipes.wait_queue import QueueEntries
from clientctl.requests import (
    Consistency,
    Data,
    LeaseId,
    Operation,
    SortOrder,
    SortTarget,
    WatchFilter,
    delete_request,
    id_of,
    put_request,
    range_request,
    to_bytes,
    txn_request,
    watch_request,
)
from clientctl.tls import Tls
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)
from raftd.shared.session.messages import Kind
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
lazy from clientctl.cache import Cache
lazy from clientctl.election import Election, Leadership
lazy from clientctl.job_queue import Queue
lazy from clientctl.recipes.due_times import Times
lazy from clientctl.recipes.queue.dispatcher import JobDispatchers
lazy from clientctl.recipes.queue.markers import MarkerLeases
lazy from clientctl.registration import Registration
lazy from clientctl.schedule import Schedule
lazy from clientctl.semaphore import Semaphore
lazy from clientctl.user import User

__all__ = ["Client"]


class Client(Administration, StoreCalls, Keys, AsyncOnly):
    """A Trio client for proxyd, raftd nodes or etcd. Use it as an async context manager, from any number of
    tasks.

    `endpoints` are "host:port", "http://host:port" or "https://host:port", as a list or as one
    comma-separated string. The client uses the first one that works and has a leader, and fails over to the
    next. Among raftd nodes it follows the leader automatically.

    `tls` is required except for loopback addresses. Its files are read when the client is created, and
    reloaded when they change. `plaintext_networks` also allows plaintext on these networks, such as
    "172.18.0.0/16" or "private". `user` and `password` are used to log in if authentication is enabled;
    tokens are renewed as needed.

    `timeout` is the default for each operation. Like every duration, it is a number of seconds or a
    `timedelta`. `dial_timeout` fails pending operations after that many seconds without any connection. By
    default they wait for their own timeouts.

    Anything that waits without a timeout, such as a lock or a watch, keeps waiting through an outage or a
    lack of space. It raises `NotDone` only after `dial_timeout`, or if the client has never reached any
    server; `lead` keeps waiting even then.

    Invalid arguments, here and in every operation, raise ValueError or TypeError.

    As long as the client is running, a write is executed exactly once, across reconnects and leader changes.
    etcd has no sessions, so writes to etcd are sent once and not retried.

    Any operation may raise `clientctl.errors.NotDone`, which guarantees that nothing changed. Its subclass
    `InvalidRequest` means that a retry would be rejected too. A write may also raise `OutcomeUnknown`, and
    the outcome of a cancelled write is unknown as well. Such a write may still take effect while older writes
    of this client are pending. Once those have finished, the next successful write rules that out (except
    with etcd).
    """

    def __init__(
        self,
        endpoints: Sequence[str] = ("127.0.0.1:2379",),
        *,
        timeout: Duration = TIMEOUT_S,
        dial_timeout: Duration = math.inf,
        tls: Tls | None = None,
        user: str = "",
        password: str = "",
        plaintext_networks: Sequence[str] = (),
        dial: links.Dial | None = None,
        pipeline_limits: PipelineLimits | None = None,
        session_limits: SessionLimits | None = None,
        limits: ClientLimits | None = None,
        watch_limits: WatchLimits | None = None,
        lease_limits: LeaseLimits | None = None,
    ) -> None:
        addresses = parse_endpoints(endpoints)
        login = None
        if user:
            login = User(user, password)
        super().__init__(endpoints, timeout, dial, tls, dial_timeout, login, plaintext_networks)
        self._login = login
        self._limits = limits or ClientLimits()
        self._lease_limits = lease_limits or LeaseLimits()
        self._pipeline = Pipeline(pipeline_limits)
        self._session = Session(self._pipeline, session_limits)
        self._seen = Seen()
        self._session_link = SharedLink(addresses, self._dial, self._limits, self._dial_timeout, self.race)
        self._driver = PipelineDriver(self._session_link, self._pipeline, self._session, self._seen)
        # Watches have their own connection, so that a failed call does not interrupt them.
        self._watch_link = SharedLink(addresses, self._dial, self._limits, self._dial_timeout, self.race)
        # For lease renewals, and for other calls that do not use the session.
        self._side_link = SharedLink(addresses, self._dial, self._limits, self._dial_timeout, self.race)
        failures = cluster_failures()
        self._watches = WatchStreams(self._watch_link, watch_limits or WatchLimits(), self._seen, failures)
        self._keeper = LeaseKeeper(self._side_link, self._lease_limits, failures)
        self._operations = Operations(
            self._pipeline, self._session, self._driver, self._side_link, self._limits, self._seen
        )
        self._stack = AsyncExitStack()
        self._lifetime = Lifetime()
        self.queue_entries = QueueEntries(self._require_nursery)
        self.update_turns = UpdateTurns(self._timeout)
        self.outages = Outages(self._is_worth_waiting, self._lease_limits, failures)
        self.held_keys = HeldKeys(self.execute_txn, self._require_nursery, self.outages)
        self.revocations = Revocations(
            self.lease_revoke, self._require_nursery, self._lease_limits, self.outages
        )

    def __repr__(self) -> str:
        return f"clientctl.Client({list(self.endpoints)})"

    @cached_property
    def job_dispatchers(self) -> JobDispatchers:
        """:meta private:"""
        return JobDispatchers(self, self._require_nursery)

    @cached_property
    def marker_leases(self) -> MarkerLeases:
        """:meta private:"""
        return MarkerLeases(self)

    @classmethod
    def from_config(
        cls,
        path: str | PathLike[str] | None = None,
        *,
        timeout: Duration | None = None,
        user: str = "",
        password: str = "",
    ) -> Self:
        """Create a client with the settings of the `clientctl` command, such as endpoints and certificates.

        They come from the TOML file at `path`, then from the `CLIENTCTL_…` and `ETCDCTL_…` variables, the
        file in `CLIENTCTL_CONFIG_FILE`, and `/etc/raftd/clientctl.toml` (except on Windows). If the file at
        `path` has endpoints, the variables that select a cluster or a user are ignored. The other arguments
        override all of these. An invalid setting raises a ValueError that names the file or variable.
        """
        return cls(**arguments_of(path, timeout, user, password))

    async def __aenter__(self) -> Self:
        self._lifetime.begin()
        async with AsyncExitStack() as stack:
            nursery = self._nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            for link in (self._session_link, self._watch_link, self._side_link):
                nursery.start_soon(link.run)
            for part in (self._pipeline, self._driver, self._watches, self._keeper):
                nursery.start_soon(part.run)
            nursery.start_soon(self._driver.leader_check.run)
            nursery.start_soon(self._keeper.notice_suspensions)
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
            # The exception may come from the client's own nursery, which must then see it.
            return await self._stack.__aexit__(kind, error, traceback)
        # The nursery would wrap the caller's exception in a group.
        await self._stack.__aexit__(None, None, None)
        return None

    async def _close_session(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and self._pipeline.is_connected:
            await self._session.close(trio.current_time() + self._limits.close_timeout_s)

    def _close(self) -> None:
        """Fail the operations that other tasks are still waiting for."""
        self._lifetime.end()
        self._pipeline.shut(errors.UNAVAILABLE, CLOSED)

    def _require_nursery(self) -> trio.Nursery:
        self._lifetime.check()
        return self._nursery

    def _is_worth_waiting(self) -> bool:
        """False if the endpoints may be wrong, or have been unreachable for the dial timeout."""
        links = (self._session_link, self._watch_link, self._side_link)
        has_reached = self._pipeline.replies_served > 0 or any(link.has_reached_server for link in links)
        has_reached |= self._login is not None and self._login.has_reached_server
        return has_reached and not self._session_link.dial_timed_out

    def has_sessions(self) -> bool:
        """False once the server has turned out to be etcd, which does not recognize a retried write.

        :meta private:
        """
        return not self._driver.lacks_sessions

    def continue_session(self, session: int, cluster_id: int = 0) -> None:
        """Resume a session whose first command has an unknown outcome. This client's first write must be that
        same command. Call this before entering the client."""
        self._session.resume(session, cluster_id)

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
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> PutResponse:
        """Set `key` to `value`. With `prev_kv`, the reply includes the previous key and value.

        `ignore_value` writes a new version of an existing key with its current value. The key is deleted when
        `lease` ends; `ttl`, which must be positive, attaches it to a new lease of that many seconds instead.
        `ignore_lease` keeps the current lease.

        A key never expires before its `ttl`. A change of leader, or a restart of all members, delays the
        expiry by at most about a minute, plus the time without a leader. A restore resets the `ttl`.
        """
        request = put_request(
            key, value, prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease, lease=lease
        )
        if ttl is not None:
            if request.lease:
                raise ValueError("lease and ttl are mutually exclusive")
            request.lease = (await self.lease_grant(key_ttl_of(ttl), timeout=timeout)).ID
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
        timeout: Duration | None = None,
    ) -> RangeResponse:
        """Read one key or a range: from `key` up to but excluding `range_end`, all keys that start with `key`
        (`prefix`), or all keys from `key` onwards (`from_key`). The reply is falsy if there is no such key.

        A `limit` of 0 or less means no limit, as in etcd. `revision` reads at a past revision; 0 is the
        latest.

        A "linearizable" read sees every write acknowledged before it began. A "serializable" read returns one
        node's current state immediately. `min_revision` waits until the node has reached that revision, which
        gives read-your-writes; etcd ignores it.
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

    @overload
    async def get_value(
        self, key: Data, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | None: ...

    @overload
    async def get_value[Value](
        self, key: Data, default: Value, *, consistency: Consistency = ..., timeout: Duration | None = ...
    ) -> bytes | Value: ...

    async def get_value(
        self,
        key: Data,
        default: object = None,
        *,
        consistency: Consistency = "linearizable",
        timeout: Duration | None = None,
    ) -> object:
        """Return the value of `key`, or `default` if there is no such key. `consistency` is as in `get`."""
        pairs = (await self.get(key, consistency=consistency, timeout=timeout)).kvs
        return pairs[0].value if pairs else default

    async def get_dict(
        self, prefix: Data, *, consistency: Consistency = "linearizable", timeout: Duration | None = None
    ) -> KeyDict:
        """Return all keys that start with `prefix`, in order, with their values at a single revision. The
        keys include the prefix, and are read in pages, as with `get_pages`. The dictionary's keys are bytes,
        and may also be looked up as str."""
        pages = self.get_pages(prefix, prefix=True, consistency=consistency, timeout=timeout)
        return KeyDict({pair.key: pair.value async for page in pages for pair in page.kvs})

    async def delete(
        self,
        key: Data = b"",
        *,
        range_end: Data | None = None,
        prefix: bool = False,
        from_key: bool = False,
        all_keys: bool = False,
        prev_kv: bool = False,
        timeout: Duration | None = None,
    ) -> DeleteRangeResponse:
        """Delete one key or a range, specified as in `get`. To delete every key, pass only `all_keys=True`:
        an empty prefix raises ValueError.

        The reply has the number of deleted keys and, with `prev_kv`, the deleted keys and values. It is falsy
        if nothing was deleted.
        """
        request = delete_request(
            key, range_end=range_end, prefix=prefix, from_key=from_key, all_keys=all_keys, prev_kv=prev_kv
        )
        return await self.execute_delete(request, timeout=timeout)

    async def txn(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[Operation] = (),
        failure: Iterable[Operation] = (),
        *,
        timeout: Duration | None = None,
    ) -> TxnResponse:
        """Atomically run the `success` operations if every comparison holds, otherwise the `failure`
        operations.

        Build the parts with `clientctl.requests`: `compare`, `put_request`, `range_request`, `delete_request`
        and `txn_request`. The reply is truthy, and its `succeeded` is true, if `success` ran.
        """
        return await self.execute_txn(txn_request(compare, success, failure), timeout=timeout)

    async def update(
        self,
        key: Data,
        function: Callable[[bytes | None], Data],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> bytes:
        """Atomically replace the value of `key` with `function(value)`, and return the new value. The
        function gets None if there is no such key. A key that has a lease keeps it. With `ttl`, any other key
        expires after that many whole seconds, which is useful for counting events in a time window. If the
        server would lengthen the `ttl`, as it does below two seconds, ValueError is raised.

        Updates of the same key from the same client run one at a time. An update stops waiting for its turn
        after the client's timeout, or if the others stall for two seconds. If another writer changes the key
        first, the function is called again, so it should have no side effects. If it raises an exception,
        nothing is changed. The update is applied exactly once, or at most once if it raises `OutcomeUnknown`.
        `timeout` bounds all attempts together, and `WaitTimeout` is raised if the function and the retries
        after conflicts exceed it. By default, each call to a server has the client's timeout, and `NotDone`
        is raised after about two minutes of conflicts.
        """
        update = Update(self, self.update_turns, key, ttl, timeout)
        try:
            while not await update.write(function(await update.read())):
                pass
        finally:
            update.end()
        return update.value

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
        timeout: Duration | None = None,
    ) -> Watch:
        """Watch one key or a range, specified as in `get`. The result is both an iterator of events
        (`proto.kv_pb2.Event`) and a context manager.

        The watch starts at this call, or at `start_revision`. The blocking client returns once a server has
        created it. An asynchronous client returns immediately, and holds back its own later writes until the
        watch has been created. Entering the watch's block also waits until then, and from that point the
        watch sees the writes of all clients.

        Events arrive in order and without gaps, even if servers or connections fail. The watch raises
        `clientctl.errors.Compacted` if its next events were compacted, its subclass `HistoryForked` if a
        restore has discarded revisions that the watch has already seen, and `NotDone` if a `timeout` is given
        and no server creates the watch within it.

        `prev_kv` adds the previous key and value. `filters` omits puts or deletes. `progress_notify` requests
        empty responses while the watch is idle; `Watch.receive` returns them. `fragment` lets the server
        split large responses.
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
        watch = self._watches.make(request, timeout_of(timeout, self._timeout))
        if timeout is None:
            watch.subscription.keeps_waiting = self._is_worth_waiting
        self._watches.start(watch.subscription)
        return watch

    def watch_request(self, request: WatchCreateRequest) -> Watch:
        """Like `watch`, but takes a request message, starts on first use, and has no timeout."""
        self._lifetime.check()
        return self._watches.make(request)

    def cache(self, prefix: Data, *, stale_after: Duration = STALE_AFTER_S) -> Cache:
        """Cache the keys under `prefix` in a read-only mapping while the block runs.

        It survives failovers, compactions and restores. `wait(revision)` waits until it reflects a write.
        `is_stale` is true if no server has confirmed its contents in the last `stale_after` seconds.
        """
        return self.cache_of_range(key_range(prefix, None, prefix=True, from_key=False), stale_after)

    def cache_of_range(self, keys: tuple[bytes, bytes], stale_after: Duration = STALE_AFTER_S) -> Cache:
        """Like `cache`, for a request's `key` and `range_end`.

        :meta private:
        """
        return Cache(self, self._require_nursery(), keys, stale_after, self._seen)

    # Leases

    async def lease_keep_alive(
        self, lease_id: LeaseId, *, timeout: Duration | None = None
    ) -> LeaseKeepAliveResponse:
        """Renew a lease once. If there is no such lease, the reply is falsy, and its TTL is 0."""
        renew = partial(renew_once, lease_id=id_of(lease_id))
        return await self._operations.ask_on(renew, self._deadline(timeout))

    @trio_block
    async def lease(self, ttl: Duration, *, lease_id: int = 0) -> AsyncIterator[Lease]:
        """Grant a lease, keep it alive while the block runs, and revoke it afterwards.

        If the lease is lost, the block is cancelled, and leaving it raises `LeaseLost`. If the cluster is
        down when the block ends, the lease is revoked as soon as it is back.
        """
        with trio.move_on_at(self._deadline(None)) as waiting:
            # A pending revocation of an earlier lease with this id would revoke the new lease.
            await self.revocations.settled(lease_id)
        if waiting.cancelled_caught:
            raise NotDone(*errors.TIMEOUT)
        requested_at = Moment.now()
        grant = await self.lease_grant(ttl_of(ttl), lease_id=lease_id)
        async with self._keep_and_revoke(grant, requested_at) as lease:
            yield lease

    @asynccontextmanager
    async def lease_with_txn(
        self, ttl: Duration, txn_for: Callable[[int], TxnRequest]
    ) -> AsyncIterator[tuple[Lease, TxnResponse | None]]:
        """Like `lease`, but try to send an idempotent transaction for the lease's id along with the grant. If
        its reply is None, the caller must send it again.

        :meta private:
        """
        request = LeaseGrantRequest(TTL=ttl_of(ttl), ID=1 + secrets.randbelow(2**63 - 1))
        requested_at = Moment.now()
        txn = txn_for(request.ID)
        reply = None
        if self._operations.can_send_with_a_grant(txn) and not self._watches.starting:
            try:
                grant, reply = await self._operations.grant_with_txn(request, txn, self._deadline(None))
            except OutcomeUnknown, trio.Cancelled:
                await self.revocations.give_up(request.ID)  # the transaction may have attached a key
                raise
        else:
            grant = await self.lease_grant(ttl)
        async with self._keep_and_revoke(grant, requested_at) as lease:
            yield lease, reply

    @asynccontextmanager
    async def _keep_and_revoke(self, grant: LeaseGrantResponse, requested_at: Moment) -> AsyncIterator[Lease]:
        """Keep a new lease alive while the block runs, and revoke it afterwards."""
        try:
            # The client counts the TTL from the time of the request. If the grant was delayed by an outage,
            # the lease would count as lost almost at once, so renew it first.
            answered_at = Moment.now()
            is_late = answered_at.time - requested_at.time > grant.TTL / 2
            if is_late and (await self.lease_keep_alive(grant.ID)).TTL > 0:
                requested_at = answered_at
            async with self.keep_lease(grant.ID, grant.TTL, granted_at=requested_at.time) as lease:
                lease.confirm(grant.header)
                yield lease
        finally:
            await self.revocations.give_up(grant.ID)

    def keep_lease(
        self, lease_id: int, ttl: Duration, *, granted_at: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """Keep an existing lease alive while the block runs, like `lease`, but do not revoke it afterwards.

        `granted_at` is when it was last granted or renewed for `ttl` seconds, on Trio's clock; the default is
        now.
        """
        self._lifetime.check()
        renewed_at = trio.current_time() if granted_at is None else granted_at
        return TrioBlock("keep_lease", partial(self._keeper.kept, lease_id, ttl_of(ttl), renewed_at))

    @trio_block
    async def register(
        self, key: Data, value: Data = b"", *, ttl: Duration = LOCK_TTL_S
    ) -> AsyncIterator[Registration]:
        """Keep `key` in the cluster while the block runs, and delete it afterwards. If this process crashes,
        the key expires after `ttl`. The block begins once the key is stored, and is never cancelled.

        The key is recreated automatically after an outage, a lost lease or a restore, and within a third of
        `ttl` if someone deletes or overwrites it. `set_value` changes its value.

        A new registration takes over the key from an earlier one, which logs a warning and waits until the
        key is free again. When the block ends, the key is deleted unless another registration has it.
        """
        registration = Registration(self, to_bytes(key), to_bytes(value), ttl_of(ttl))
        async with registration.running(self._require_nursery()):
            yield registration

    # Coordination

    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = LOCK_TTL_S,
        lease: Lease | None = None,
        timeout: Duration | None = None,
    ) -> locks.Mutex:
        """Return the lock `name`. Hold it in a block, or from `acquire` to `release`.

        If this client crashes, the lock is released after `ttl`. If no server answers for that long, or if
        someone deletes its key, the lock is lost: `lost` becomes true, an asynchronous block is cancelled,
        and leaving the block raises `LeaseLost`. The lock gets its own lease unless `lease` is given; callers
        that share a lease share the lock. A block raises `WaitTimeout` if another client still holds the lock
        after `timeout`; with `timeout=0` this is a try-lock.

        As in etcd, every key below `name/` counts as a holder, so the lock `jobs` waits for the lock
        `jobs/1`. Such a wait logs a warning. If that key has no lease, `InvalidRequest` is raised instead of
        waiting forever.
        """
        return locks.Mutex(self, name_of(name), ttl_of(ttl), lease, self._lease_limits, timeout)

    def semaphore(
        self, name: Data, limit: int, *, ttl: Duration = LOCK_TTL_S, timeout: Duration | None = None
    ) -> Semaphore:
        """Return the semaphore `name`: a lock that up to `limit` callers can hold at once, granted in order
        of arrival.

        All of its users should pass the same `limit`. `ttl`, `timeout` and the keys under `name/` work as in
        `lock`.
        """
        key = name_of(name)
        ttl_s = ttl_of(ttl)
        limits = self._lease_limits
        return Semaphore(key, limit, partial(locks.Mutex, self, key, ttl_s, None, limits, timeout, limit))

    def queue(
        self,
        name: Data,
        *,
        ttl: Duration = LOCK_TTL_S,
        retry_delay: Duration = JOB_RETRY_DELAY_S,
        max_retry_delay: Duration = JOB_RETRY_DELAY_MAX_S,
    ) -> Queue:
        """Return the durable job queue `name`, whose keys are stored under `name/`. Jobs are taken in the
        order in which they became ready.

        If a worker crashes, its job returns to the queue after `ttl`. A job that fails waits for
        `retry_delay`, which doubles with each further attempt, up to `max_retry_delay`.
        """
        return Queue(self, name_of(name), ttl_of(ttl), self._lease_limits, retry_delay, max_retry_delay)

    async def lead[Value](
        self,
        name: Data,
        function: Callable[[Leadership], Awaitable[Value]],
        *,
        value: Data = b"",
        ttl: Duration = LEAD_TTL_S,
    ) -> Value:
        """Run `function(leadership)` whenever this client leads the election `name`, publishing `value` to
        its observers. If the leader crashes, the next candidate leads after `ttl`.

        If the leadership is lost, an asynchronous function is cancelled; a blocking one must return once
        `leadership.lost` is true. The client then campaigns again, as it does if the function fails because
        no server is available or the cluster is out of space. If the function returns while the client still
        leads, or raises any other exception, the client resigns, and then returns the result or propagates
        the exception. A generator function raises TypeError, because its body would only run after the client
        had resigned.

        Use the `lead` and `cancel` methods of an `election` instead if another thread must be able to cancel
        the wait.
        """
        return await self.election(name, ttl=ttl).lead(function, value=value)

    def election(self, name: Data, *, ttl: Duration = ELECTION_TTL_S) -> Election:
        """Return the election `name`: `async with client.election("name").campaign("me"):`.

        Candidates lead one at a time, in order of arrival. `ttl` is as in `lock`. A campaign is for one
        term; `lead` campaigns again after a loss.
        """
        return Election(self, name_of(name), ttl_of(ttl), self._lease_limits)

    def every(
        self,
        name: Data,
        *,
        seconds: Duration | None = None,
        cron: str | None = None,
        timezone: tzinfo = UTC,
        skip_missed: bool = True,
    ) -> Schedule:
        """Iterate over the ticks of a shared schedule that this worker claims. Each tick goes to at most one
        of the workers that use `name`, the key that records the last run.

        Ticks are due at multiples of `seconds` since 1970, or according to a `cron` expression in `timezone`.
        If several ticks were missed, for example during downtime, only the latest is delivered. With
        `skip_missed=False`, all of them are, immediately and oldest first.

        A tick is not redelivered if its worker dies. Each is a `clientctl.schedule.Tick` with a fencing
        token. A wait may be cancelled or interrupted: a tick that it had already claimed is delivered by the
        next wait. After a change of `seconds`, `cron` or `timezone`, the schedule restarts from the current
        time. The iterator's `close` ends a waiting loop, and leaves the next tick to the other workers.
        """
        times = Times(seconds, cron, timezone)
        return Schedule(self, name_of(name), times, self._lease_limits, skip_missed=skip_missed)

    # The same operations, taking request messages

    # Callback-based operations

    def begin_writes(
        self, kind: Kind, writes: Sequence[CallbackRequest], *, timeout: Duration | None = None
    ) -> int:
        """Start writes from serialized requests without waiting, for callers that keep thousands in flight.

        Starts as many as there is capacity for, in order, and returns their number. Each one's callback
        receives the serialized reply, or the exception that the awaitable method would raise. Callbacks must
        not block, but may start more operations. The callbacks of the remaining writes are never called.
        Nothing is started before the client's first write has registered a session, while a watch is
        starting, or against etcd.
        """
        if self._watches.starting:
            return 0
        return self._operations.begin_writes(kind, writes, self._deadline(timeout))

    def begin_reads(self, reads: Sequence[CallbackRequest], *, timeout: Duration | None = None) -> int:
        """Like `begin_writes`, for serialized RangeRequests."""
        return self._operations.begin_reads(reads, self._deadline(timeout))

    def _deadline(self, timeout: Duration | None) -> float:
        self._lifetime.check()
        deadline = trio.current_time() + timeout_of(timeout, self._timeout)
        if timeout is not None:
            self.race.deadline = deadline
        return deadline

    async def _write[Reply: Message](
        self, kind: Kind, request: Message, reply: Reply, timeout: Duration | None
    ) -> Reply:
        deadline = self._deadline(timeout)
        if self._watches.starting:
            await self._watches.until_started(deadline)
        return await self._operations.write(kind, request, reply, deadline)

    async def _read[Reply: Message](
        self,
        request: RangeRequest | TxnRequest,
        reply: Reply,
        timeout: Duration | None,
        min_revision: int = 0,
    ) -> Reply:
        return await self._operations.read(request, reply, self._deadline(timeout), min_revision)

    async def _ask[Reply: Message](self, request: Message, reply: Reply, timeout: Duration | None) -> Reply:
        return await self._operations.ask(request, reply, self._deadline(timeout))

    def _on_revoking(self, lease_id: int) -> None:
        self._keeper.revoking(lease_id)
