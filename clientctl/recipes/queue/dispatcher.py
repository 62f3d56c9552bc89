"""Claims the jobs of one queue for all workers of one client.

Workers wait here, not in the cluster, so a worker that stops or dies holds up nobody else. One task follows
the queue with a watch, and starts a claim for each waiting worker. All claims share one lease.

Clients do not coordinate. If two of them try to claim the same job, one transaction is wasted. So a client
that has had such conflicts prefers its own share of the oldest free jobs (`JobIndex.choose`). The more
conflicts it has, the more jobs it chooses from.

Invariant: once a claim has been started, a task of the client completes it, even if the worker that wanted
the job has left. The lease outlives the workers, so an abandoned claim would never expire.
"""

import math
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Final, Protocol
from weakref import WeakValueDictionary

import trio

from clientctl import config
from clientctl.config import LeaseLimits
from clientctl.connection.lifetime import CLOSED
from clientctl.errors import Compacted, KeyValueError, NotDone, WaitTimeout
from clientctl.leases import Lease
from clientctl.recipes import skipped_time
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.outages import is_lease_loss, timeout_error
from clientctl.recipes.queue import reads
from clientctl.recipes.queue.claims import JobClaims
from clientctl.recipes.queue.index import JobIndex
from clientctl.recipes.queue.isolation import Isolation
from clientctl.recipes.queue.keys import Claim, FreeJob, JobKeys
from clientctl.recipes.queue.markers import MarkerLeases
from clientctl.recipes.queue.positions import FAILED_DUE_MS
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.rpc_pb2 import WatchResponse
from raftd.shared.tasks.future import Future

JOBS_PAUSE_MAX_S: Final = 0.05
"""If there are too few free jobs to avoid conflicts with other clients, a client pauses for a random time, up
to this long."""
JOBS_WATCH_LAG_S: Final = 0.5
"""A wait whose timeout is shorter than this reads the queue before it times out, and does not rely on the
watch alone."""
JOBS_LINGER_S: Final = 10.0
"""A client keeps its lease and its watch on a queue for this long after its last worker has left."""


def now() -> datetime:
    return datetime.now(UTC)


def now_ms(cluster_id: int) -> int:
    """Return the time by which the jobs of a cluster are due."""
    return round((now() + skipped_time.of(cluster_id)).timestamp() * 1000)


@dataclass(eq=False, slots=True)
class _Waiter:
    arrived_at: float
    timeout_s: float
    load_count: int
    """How often the dispatcher had begun to load the queue when this worker arrived."""
    result: Future[tuple[Claim, Lease] | Exception] = field(default_factory=Future)


class JobDispatcher:
    """The dispatcher's task runs in `nursery`. It starts at the first `wait`, and ends after `JOBS_LINGER_S`
    without workers."""

    def __init__(
        self, client: RecipeClient, keys: JobKeys, ttl: int, limits: LeaseLimits, nursery: trio.Nursery
    ) -> None:
        self.claims = JobClaims(client, keys, limits, self._on_transient_error)
        self.cluster_id = 0
        self._client = client
        self._keys = keys
        self._ttl = ttl
        self._limits = limits
        self._nursery = nursery
        self._waiters: dict[_Waiter, None] = {}  # an ordered set, oldest first
        self._held_positions: set[bytes] = set()
        self._index = JobIndex(keys, self._held_positions)
        self._isolation = Isolation()
        self._claims_in_flight = self._load_count = 0
        self._is_running = False
        self._last_used_at = -math.inf
        self._sleep_scope = trio.CancelScope()
        self._transient_error: KeyValueError | None = None
        """Why the last call has failed, until another succeeds."""
        self._spread = 0.0
        """How many extra jobs this client chooses from, beyond the number that it needs. Conflicts increase
        it."""
        self._next_claim_at: float | None = None
        """When this client tries its next claim, if it is pausing to avoid conflicts."""

    # For workers.

    async def wait(self, timeout_s: float) -> tuple[Claim, Lease]:
        """Return a claim, which the caller must `release` or report as `on_finished`. Raises `WaitTimeout`,
        or the error with which the dispatcher has failed all waiting workers."""
        waiter = _Waiter(trio.current_time(), timeout_s, self._load_count)
        await trio.lowlevel.checkpoint_if_cancelled()
        self._waiters[waiter] = None
        self._sleep_scope.cancel()
        if not self._is_running:
            self._is_running = True
            self._nursery.start_soon(self._run)
        try:
            # The dispatcher ends the wait on time, unless it is itself waiting for a server.
            await waiter.result.wait(waiter.arrived_at + max(timeout_s, 0) + config.TIMEOUT_S)
        except BaseException:
            if isinstance(waiter.result.value, tuple):
                self._hand_out(*waiter.result.value)
            raise
        finally:
            self._waiters.pop(waiter, None)
            self._last_used_at = trio.current_time()
        if isinstance(waiter.result.value, tuple):
            return waiter.result.value
        raise waiter.result.value or self._timeout_error_for(waiter)

    def on_finished(self, position: bytes) -> None:
        self._held_positions.discard(position)
        self._isolation.on_ended(position)
        self._last_used_at = trio.current_time()
        if self._is_isolating:
            self._sleep_scope.cancel()

    async def release(self, claim: Claim, lease: Lease, delay_s: float) -> None:
        """Return a job to the queue, even if the caller is being cancelled. An infinite delay marks it as
        failed. If no server answers in time, return and continue in the background."""
        ended_ms = now_ms(self.cluster_id)
        due_ms = FAILED_DUE_MS if math.isinf(delay_s) else ended_ms + math.ceil(delay_s * 1000)
        ended_claim = claim._replace(outcome=claim.outcome._replace(ended_ms=ended_ms))
        is_released = self._start_release(ended_claim, lease, due_ms)
        with trio.move_on_after(self._limits.release_timeout_s, shield=True):
            await is_released.wait()

    # The dispatcher's task.

    async def _run(self) -> None:
        try:
            with suppress(trio.ClosedResourceError):
                while self._waiters:
                    await self._run_and_handle_errors(self._serve_under_one_lease)
        finally:
            self._is_running = False
            self._fail_all(trio.ClosedResourceError(CLOSED))

    async def _run_and_handle_errors(self, serve: Callable[[], Awaitable[None]]) -> None:
        """Run `serve`. If it fails, tell the workers, unless it only has to start over."""
        started_at = trio.current_time()
        try:
            await serve()
        except KeyValueError as error:
            if isinstance(error, Compacted) or errors.COMPACTED.matches(error):
                return  # the revision of the watch or of a load is gone, so the queue is loaded again
            # A read is at a future revision if the cluster has been restored, which has ended the lease too.
            if not (is_lease_loss(error) or errors.FUTURE_REVISION.matches(error)):
                self._fail_all(error)
            elif trio.current_time() < started_at + self._limits.renewal_pause_min_s:
                await trio.sleep(self._limits.renewal_pause_min_s)  # every lease may be refused at once

    async def _serve_under_one_lease(self) -> None:
        async with AsyncExitStack() as stack:
            lease = await self._retry_transient(
                lambda: stack.enter_async_context(self._client.lease(self._ttl))
            )
            # Only the loss of the lease may end this block while this client holds jobs.
            while self._is_in_use:
                if self._waiters:
                    await self._run_and_handle_errors(partial(self._follow, lease))
                else:
                    with trio.move_on_after(JOBS_LINGER_S) as self._sleep_scope:
                        await trio.sleep_forever()

    @property
    def _is_in_use(self) -> bool:
        return (
            bool(self._waiters or self._held_positions)
            or trio.current_time() < self._last_used_at + JOBS_LINGER_S
        )

    async def _follow(self, lease: Lease) -> None:
        """Load the queue, and serve the workers. Return if no worker is left, or if a worker needs the queue
        to be loaded again."""
        self._load_count += 1
        await self._retry_transient(partial(self._load, lease))
        watch = self._client.watch_request(self._keys.changes(self._index.revision + 1))
        try:
            while self._is_in_use:
                index = self._index
                for position, attempts in index.update(now_ms(self.cluster_id)):
                    self._nursery.start_soon(self.claims.clean_up, position, attempts)
                needed_jobs = len(self._waiters) + int(self._spread)
                index.trim(needed_jobs)
                if read := index.next_read(needed_jobs):
                    await self._retry_transient(
                        partial(reads.read_page, self._client, self._keys, index, *read)
                    )
                    continue
                checked_at = trio.current_time()
                self._start_claims(lease)
                if not self._end_futile_waits():
                    return
                await self._sleep(watch, checked_at)
        finally:
            watch.close()

    async def _sleep(self, watch: Watch, checked_at: float) -> None:
        """Wait until the queue changes, a worker arrives, or a timer is due. Only the timers up to
        `checked_at` have been handled; a later one may be due already."""
        started_at = trio.current_time()
        timers = [waiter.arrived_at + waiter.timeout_s for waiter in self._waiters]
        timers = [
            at for at in (*timers, self._next_claim_at or 0, self._isolation.blocked_until) if at > checked_at
        ]
        if (due_ms := self._index.next_due_ms) is not None:
            timers.append(started_at + (due_ms - now_ms(self.cluster_id)) / 1000)
        wake_at = min([*timers, started_at + JOBS_LINGER_S])
        with skipped_time.until_a_skip(), trio.move_on_at(wake_at) as self._sleep_scope:
            self._note_changes(await watch.receive_all())
        # Workers may keep cancelling the wait, and the index must not fall behind meanwhile.
        with suppress(WaitTimeout):
            self._note_changes(await watch.receive_all(timeout=0))
        self._sleep_scope = trio.CancelScope()

    def _note_changes(self, responses: list[WatchResponse]) -> None:
        for response in responses:
            self._index.follow(response.events)

    async def _load(self, lease: Lease) -> None:
        """Replace the index by a current one."""
        index = JobIndex(self._keys, self._held_positions)
        self.cluster_id = await reads.load(self._client, self._keys, index, lease)
        self._index = index

    # Claims.

    def _start_claims(self, lease: Lease) -> None:
        index, free_count = self._index, self._index.free_count
        wanted_jobs = min(len(self._waiters) - self._claims_in_flight, free_count)
        if wanted_jobs <= 0:
            self._next_claim_at = None
            return
        if self._spread > free_count:
            # There are too few jobs for each client to choose a different one. So pause, for longer after
            # more conflicts. The other clients then usually see the first client's claim before they try.
            pause_s = random.uniform(0, JOBS_PAUSE_MAX_S * self._spread / config.JOBS_SPREAD_MAX)
            self._next_claim_at = self._next_claim_at or trio.current_time() + pause_s
            if trio.current_time() < self._next_claim_at:
                return
        self._next_claim_at = None
        chosen = [
            index.describe(position) for position in index.choose(wanted_jobs, int(self._spread), lease.id)
        ]
        for job in self._isolation.admit(chosen, trio.current_time()):
            index.take(job)
            self._claims_in_flight += 1
            self._nursery.start_soon(self._claim, job, lease)

    @property
    def _is_isolating(self) -> bool:
        return trio.current_time() < self._isolation.blocked_until

    async def _claim(self, job: FreeJob, lease: Lease) -> None:
        claim = None
        is_conflict = False
        try:
            with lease.guard():
                claim = await self.claims.claim(job, lease)
            is_conflict, self._transient_error = claim is None, None
            self._adapt_spread(is_conflict=is_conflict)
        except (KeyValueError, trio.ClosedResourceError) as error:
            claim = None  # if it was made, its lease is lost
            if isinstance(error, KeyValueError) and is_lease_loss(error):
                lease.refused()
            else:
                self._fail_all(error)
        self._claims_in_flight -= 1
        self._sleep_scope.cancel()
        if claim is not None:
            self._hand_out(claim, lease)
        else:
            self._held_positions.discard(job.position)
            self._isolation.on_ended(job.position)
            # After a conflict, an index that still shows the same job is out of date. The watch events that
            # it is missing will make it reconsider the job.
            if not is_conflict or self._index.describe(job.position) != job:
                self._index.reconsider(job.position)

    def _adapt_spread(self, *, is_conflict: bool) -> None:
        if is_conflict:
            self._spread = min(2 * self._spread + 1, config.JOBS_SPREAD_MAX)
        else:
            # A large spread costs nothing while there are many free jobs. With few, it makes this client
            # pause, so it must shrink faster.
            self._spread *= 0.99 if self._spread <= self._index.free_count else 0.9

    def _hand_out(self, claim: Claim, lease: Lease) -> None:
        """Give a claim to the worker that has waited longest, or return it as if it had not been made."""
        if self._waiters:
            self._answer(next(iter(self._waiters)), (claim, lease))
        else:
            self._start_release(claim, lease, due_ms=None)

    def _start_release(self, claim: Claim, lease: Lease, due_ms: int | None) -> trio.Event:
        async def release() -> None:
            try:
                await self.claims.release(claim, lease, due_ms)
            finally:
                self.on_finished(claim.position)
                self._index.reconsider(claim.position)
                self._sleep_scope.cancel()
                is_released.set()

        is_released = trio.Event()
        if self._nursery.cancel_scope.cancel_called:  # the client is closed
            is_released.set()
        else:
            self._nursery.start_soon(release)
        return is_released

    # Ending waits.

    def _end_futile_waits(self) -> bool:
        """End the waits that have timed out without a job. Return False if the queue must be loaded again
        first: a short wait must find a job that was put before the wait began, and the watch may not show
        that job yet."""
        index = self._index
        current_time = trio.current_time()
        if index.free_count and not self._is_isolating:
            return True
        # The oldest waiters will get the claims that are in flight.
        for waiter in list(self._waiters)[self._claims_in_flight :]:
            if index.foreign_keys and not index.free_count:
                self._answer(waiter, self._keys.refusal_of(min(index.foreign_keys)))
            elif current_time >= waiter.arrived_at + waiter.timeout_s:
                if waiter.load_count == self._load_count and waiter.timeout_s < JOBS_WATCH_LAG_S:
                    return False
                self._answer(waiter, self._timeout_error_for(waiter))
        return True

    async def _retry_transient[Value](self, operate: Callable[[], Awaitable[Value]]) -> Value:
        value = await self._client.outages.retry_transient(
            operate, on_transient_error=self._on_transient_error
        )
        self._transient_error = None
        return value

    def _on_transient_error(self, error: KeyValueError) -> None:
        """End the waits that cannot succeed in time, because a call has failed and is retried later."""
        self._transient_error = error
        retried_at = trio.current_time() + self._limits.renewal_pause_min_s
        for waiter in list(self._waiters):
            if waiter.arrived_at + waiter.timeout_s <= retried_at:
                self._answer(waiter, self._timeout_error_for(waiter))

    def _timeout_error_for(self, waiter: _Waiter) -> NotDone:
        if self._transient_error is not None:
            return timeout_error(self._transient_error)
        return WaitTimeout.of(f"a job in {quoted(self._keys.name)}", waiter.timeout_s)

    def _fail_all(self, error: Exception) -> None:
        for waiter in list(self._waiters):
            self._answer(waiter, copy(error))

    def _answer(self, waiter: _Waiter, result: tuple[Claim, Lease] | Exception) -> None:
        del self._waiters[waiter]
        waiter.result.set(result)


class JobDispatchers:
    """The dispatchers of one client. Each is dropped when its task has ended and its jobs are returned."""

    def __init__(self, client: RecipeClient, nursery: Callable[[], trio.Nursery]) -> None:
        self._client = client
        self._nursery = nursery
        self._by_queue: WeakValueDictionary[tuple[bytes, int], JobDispatcher] = WeakValueDictionary()

    def of(self, keys: JobKeys, ttl: int, limits: LeaseLimits) -> JobDispatcher:
        nursery = self._nursery()
        dispatcher = self._by_queue.get((keys.name, ttl))
        if dispatcher is None:
            dispatcher = JobDispatcher(self._client, keys, ttl, limits, nursery)
            self._by_queue[keys.name, ttl] = dispatcher
        return dispatcher


class WorkerClient(RecipeClient, Protocol):
    """What a queue needs of its client."""

    @property
    def job_dispatchers(self) -> JobDispatchers: ...

    @property
    def marker_leases(self) -> MarkerLeases: ...
