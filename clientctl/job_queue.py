"""A durable queue of jobs, served in the order in which they became ready. A worker claims a job under a
lease, and removes it when the job is done."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import get_args

import trio

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.config import (
    JOB_ATTEMPTS,
    JOB_RETRY_DELAY_MAX_S,
    JOB_RETRY_DELAY_S,
    JOBS_LISTED,
    LeaseLimits,
)
from clientctl.errors import KeyValueError
from clientctl.handles.blocks import trio_block
from clientctl.handles.decorators import refuse_generator
from clientctl.handles.program_code import log
from clientctl.handles.waits import Waits
from clientctl.leases import Lease
from clientctl.recipes.outages import is_lease_loss
from clientctl.recipes.queue.job import Job, delay_of, error_text
from clientctl.requests import Data, range_request, to_bytes
from raftd.shared.etcd.lock_recipe import quoted
lazy from clientctl.recipes.queue.dispatcher import JobDispatcher, WorkerClient, now_ms
lazy from clientctl.recipes.queue.inspection import Inspection, JobInfo, JobState, QueueStatus
lazy from clientctl.recipes.queue.keys import Attempts, Claim, JobKeys
lazy from clientctl.recipes.queue.positions import (
    FAILED_DUE_MS,
    delayed_position,
    first_due_at,
    ready_position,
)
lazy from clientctl.recipes.queue.worker import Start, Worker, WorkOptions, start_on_trio

__all__ = ["Job", "JobInfo", "Queue", "QueueStatus"]


def _encoded_id(job_id: object) -> bytes:
    if not isinstance(job_id, str):
        raise TypeError("id must be a non-empty string")
    if not job_id:
        raise ValueError("id must be a non-empty string")
    return job_id.encode()


class Queue:
    """Returned by `Client.queue`. Any number of tasks may share it."""

    def __init__(
        self,
        client: WorkerClient,
        name: bytes,
        ttl: int,
        limits: LeaseLimits,
        retry_delay: Duration = JOB_RETRY_DELAY_S,
        max_retry_delay: Duration = JOB_RETRY_DELAY_MAX_S,
    ) -> None:
        self.name = name
        self.ttl = ttl
        self._client = client
        self._keys = JobKeys(name)
        self._limits = limits
        self._work_waits = Waits()
        self._first_delay_s = delay_of(retry_delay, "retry_delay")
        self._longest_delay_s = max(self._first_delay_s, delay_of(max_retry_delay, "max_retry_delay"))

    def __repr__(self) -> str:
        return f"<Queue {quoted(self.name)}>"

    async def put(
        self,
        value: Data,
        *,
        delay: Duration = 0,
        id: str | None = None,
        unique_for: Duration = 0,
        timeout: Duration | None = None,
    ) -> str:
        """Add a job to the end of the queue, and return its id. No worker gets it before `delay` has passed.

        If you choose an `id`, nothing is added while the queue has an unfinished or failed job with that id.
        With `unique_for`, such calls add the job only once within that time, even if it finishes in the
        meantime. Only then is it safe to retry a call that raised `OutcomeUnknown`.
        """
        value = to_bytes(value)
        delay_s = delay_of(delay, "delay")
        name = b"" if id is None else _encoded_id(id)
        unique_s = delay_of(unique_for, "unique_for")
        if unique_s and id is None:
            raise ValueError("unique_for must be given together with an id")
        deadline = trio.current_time() + timeout_of(timeout)

        def remaining_s() -> float | None:
            return None if timeout is None else max(0.0, deadline - trio.current_time())

        while True:
            try:
                if position := await self._try_put(value, delay_s, name, unique_s, remaining_s):
                    return id or position.decode()
            except KeyValueError as error:
                if not is_lease_loss(error):
                    raise
                self._client.marker_leases.forget(self.name, unique_s)

    async def _try_put(
        self,
        value: bytes,
        delay_s: float,
        name: bytes,
        unique_s: float,
        remaining_s: Callable[[], float | None],
    ) -> bytes | None:
        """Return a position if the job is added or is a duplicate, and None after a conflict."""
        client, keys = self._client, self._keys
        name_reply = await client.execute_range(range_request(keys.names + name), timeout=remaining_s())
        if name and name_reply.kvs:  # the key of the id remains if someone deleted the job's key directly
            job = range_request(keys.jobs + name_reply.kvs[0].value, count_only=True)
            if (await client.execute_range(job, timeout=remaining_s())).count:
                return name_reply.kvs[0].value
        revision = name_reply.header.revision
        put_at_ms = now_ms(name_reply.header.cluster_id)
        due_ms = put_at_ms + math.ceil(delay_s * 1000) if delay_s else 0
        position = delayed_position(revision, due_ms) if due_ms else ready_position(revision, put_at_ms)
        lease = await client.marker_leases.get(self.name, unique_s, remaining_s()) if unique_s else 0
        name_revision = name_reply.kvs[0].mod_revision if name_reply.kvs else 0
        request = keys.put(position, value, Attempts(0, due_ms, name), name_revision, lease)
        reply = await client.execute_txn(request, timeout=remaining_s())
        if reply.succeeded:
            return position
        is_duplicate = lease and any(marker.lease for marker in reply.responses[0].response_range.kvs)
        return position if is_duplicate else None

    async def length(self, *, timeout: Duration | None = None) -> int:
        """Return the number of unfinished jobs, including those that are delayed or being worked on. Failed
        jobs do not count."""
        jobs = self._keys.jobs
        request = range_request(jobs, jobs + first_due_at(FAILED_DUE_MS), count_only=True)
        return (await self._client.execute_range(request, timeout=timeout)).count

    async def status(self, *, timeout: Duration | None = None) -> QueueStatus:
        """Count the jobs in each state, without reading their values. `timeout` applies to each of the calls
        that this takes."""
        return await self._inspection(timeout).status()

    async def jobs(
        self,
        state: JobState | None = None,
        *,
        limit: int = JOBS_LISTED,
        after: str = "",
        timeout: Duration | None = None,
    ) -> list[JobInfo]:
        """Return up to `limit` jobs, or only those in `state`: "ready", "delayed", "running" or "failed".

        For the next page, pass the `position` of the last job as `after`. A job that is put back in the
        meantime may appear twice, or not at all.
        """
        if state not in (None, *get_args(JobState)):
            raise ValueError(f"state must be one of {', '.join(get_args(JobState))}, not {state!r}")
        if limit < 1:
            raise ValueError(f"limit must be at least 1, but is {limit}")
        return await self._inspection(timeout).jobs(state, limit, to_bytes(after))

    async def retry(self, id: str, *, timeout: Duration | None = None) -> bool:
        """Return a failed job to the end of the queue, with a fresh count of attempts. Return False, and
        change nothing, if there is no failed job with this id."""
        return await self._inspection(timeout).retry(_encoded_id(id))

    async def remove(self, id: str, *, timeout: Duration | None = None) -> bool:
        """Cancel a job in any state, and delete all its keys. Return False if there is no such job.

        If the job is running, its worker loses the claim, so the writes of its `on_success` never happen.
        """
        return await self._inspection(timeout).remove(_encoded_id(id))

    def _inspection(self, timeout: Duration | None) -> Inspection:
        return Inspection(self._client, self._keys, None if timeout is None else seconds_of(timeout))

    async def work(
        self,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 1,
        max_attempts: int | None = JOB_ATTEMPTS,
        job_timeout: Duration | None = None,
    ) -> None:
        """Call `handler(job)` for each job, for up to `concurrency` jobs at a time, until `stop` is called.
        With the blocking client, handlers are plain functions and run on threads of their own.

        A job is removed when its handler returns. If the handler raises an exception, that is logged, and
        the job is retried. A job that has failed `max_attempts` times, also by the death of its worker, is
        kept as failed with its last error, until you `retry` or `remove` it. None retries it forever.

        After `job_timeout`, the job is released, and the attempt counts as failed. An asynchronous handler is
        cancelled then, and also if its claim is lost. A blocking handler cannot be interrupted: it sees
        `job.lost`, and after the timeout another thread takes its place.

        Outages are waited out. This raises an error only if the client is closed, or if the very first job
        cannot be taken, because no server has ever been reached or a permission is missing.
        """
        options = WorkOptions.of(concurrency, max_attempts, job_timeout)
        refuse_generator(handler)
        failure: Exception | None = None
        async with trio.open_nursery() as handlers:
            try:
                await self.run_worker(partial(start_on_trio, handlers, handler), options, self._work_waits)
            except (KeyValueError, trio.ClosedResourceError) as error:
                failure = error  # raised outside the nursery, which would wrap it in a group
        if failure is not None:
            raise failure

    def stop(self) -> None:
        """Make `work` on this object take no more jobs, and return once its running jobs have ended. Later
        calls of `work` return at once. This is safe to call from any thread or from a signal handler."""
        self._work_waits.cancel()

    async def run_worker(self, start: Start, options: WorkOptions, waits: Waits) -> None:
        """Do the work of `work`, until `waits` is cancelled.

        :meta private:
        """

        async def pause(seconds: float) -> None:
            with waits.wait():
                await trio.sleep(seconds)

        claim = partial(self.claim, None, waits, options.max_attempts)
        await Worker(self.name, claim, start, options, pause).run()

    @trio_block
    async def take(self, *, timeout: Duration | None = None) -> AsyncIterator[Job]:
        """Wait for a free job, and claim it while the block runs. Raises `WaitTimeout` if there is none after
        `timeout`.

        If the block ends without an exception, the job is removed. If it raises, the job returns to the end
        of the queue after the retry delay; if the worker dies, after the `ttl`. If the claim is lost, an
        asynchronous block is cancelled, and leaving the block raises `LeaseLost`. Leaving it raises
        `OutcomeUnknown` if no server confirms the removal; the job has then either been removed, with its
        writes applied, or will return to the queue.
        """
        async with self.claim(timeout) as job:
            yield job
            job.is_done = True

    @asynccontextmanager
    async def claim(
        self, timeout: Duration | None, waits: Waits | None = None, max_attempts: float = math.inf
    ) -> AsyncIterator[Job]:
        """Like `take`, but the job is removed only if the block sets its `is_done`. Otherwise the block may
        set its `error`.

        :meta private:
        """
        dispatcher = self._client.job_dispatchers.of(self._keys, self.ttl, self._limits)
        if waits is None:
            claim, lease = await dispatcher.wait(timeout_of(timeout))
        else:
            claim, lease = await self._next_within_attempts(dispatcher, waits, max_attempts)
        job = Job(claim, lease)
        is_finished = False
        try:
            with lease.guard(), self._client.held_keys.guard(job._claim):
                yield job
            job.has_ended = True
            # Finish the job outside the guard. The guard could raise `LeaseLost` after the job's writes were
            # applied, and that exception promises that nothing was written.
            if job.is_done and job.retry_delay_s is None:
                await dispatcher.claims.finish(claim, lease, job.operations, job.id)
                is_finished = True
        except BaseException as error:
            job.is_done, job.error = False, job.error or error_text(error)
            raise
        finally:
            job.has_ended = True
            if is_finished:
                dispatcher.on_finished(claim.position)
            else:
                await self._put_back(dispatcher, claim, job, max_attempts)

    async def _next_within_attempts(
        self, dispatcher: JobDispatcher, waits: Waits, max_attempts: float
    ) -> tuple[Claim, Lease]:
        """Wait for a job that has attempts left. A free job has none left if its worker died during the last
        attempt; such a job is marked as failed, and skipped."""
        while True:
            with waits.wait():
                claim, lease = await dispatcher.wait(math.inf)
            if (job := Job(claim, lease)).failures < max_attempts:
                return claim, lease
            self._log_failed(job)
            await dispatcher.release(claim.unused(), lease, math.inf)

    async def _put_back(self, dispatcher: JobDispatcher, claim: Claim, job: Job, max_attempts: float) -> None:
        outcome = claim.outcome
        delay_s = self._retry_delay_s(job)
        if job.is_done:
            outcome = outcome._replace(postponed=outcome.postponed + 1)
        else:
            outcome = outcome._replace(error=job.error or "the block was abandoned")
            if job.failures + 1 >= max_attempts and not (job.lease.has_ended or job._claim.is_deleted):
                self._log_failed(job)
                delay_s = math.inf
        await dispatcher.release(claim._replace(outcome=outcome), job.lease, delay_s)

    def _log_failed(self, job: Job) -> None:
        log("job %r of %s has used up its attempts, and is kept as failed", job.id, quoted(self.name))

    def _retry_delay_s(self, job: Job) -> float:
        if job.retry_delay_s is not None:
            return job.retry_delay_s
        return min(self._first_delay_s * 2.0 ** min(job.failures, 64), self._longest_delay_s)
