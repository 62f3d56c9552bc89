"""A durable queue of jobs, served in the order in which they became ready. A worker claims a job under a
lease, and removes it when the job is done."""

import math
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.config import JOB_RETRY_DELAY_MAX_S, JOB_RETRY_DELAY_S, LeaseLimits
from clientctl.errors import KeyValueError
from clientctl.handles.blocks import trio_block
from clientctl.leases import Lease, lease_lost
from clientctl.recipes.held_keys import HeldKey
from clientctl.recipes.outages import is_loss
from clientctl.requests import Data, Operation, range_request, to_bytes, txn_request
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare
lazy from clientctl.recipes.queue.dispatcher import WorkerClient, now_ms
lazy from clientctl.recipes.queue.keys import Attempts, JobKeys, is_held
lazy from clientctl.recipes.queue.positions import delayed_position, ready_position

__all__ = ["Job", "Queue"]

JOB_DELAY_MAX_S: Final = 100 * 366 * 24 * 3600
"""The longest delay of a job."""


def _delay_of(delay: Duration, name: str) -> float:
    """Return the seconds of a delay. Raises TypeError or ValueError."""
    if not 0 <= (delay_s := seconds_of(delay, name)) <= JOB_DELAY_MAX_S:
        raise ValueError(f"{name} must be between 0 and a hundred years, but is {delay_s:g} s")
    return delay_s


class Job:
    """A job that this worker has claimed. It is the value of a `with queue.take()` block.

    `value` is what was put, and `id` is what `Queue.put` returned. `attempts` counts how many times the job
    has been taken, so it is 1 the first time. An attempt whose worker has died counts too.
    """

    def __init__(self, job_id: str, job: KeyValue, claim: KeyValue, lease: Lease, recorded: int = 0) -> None:
        self.id = job_id
        self.value = job.value
        # Workers from before 0.1.0 did not record their attempts, but rewrote the job.
        self.attempts = recorded + job.version - 1
        # The rest is for the queue.
        self.key = job.key
        self.lease = lease
        self.operations: list[Operation] = []
        self.is_done = self.has_ended = False
        self.retry_delay_s: float | None = None
        self._claim = HeldKey(is_held(claim), lease)
        self._process_id = os.getpid()

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempts}, {len(self.value)} bytes>"

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while this worker has the job."""
        return self._claim.condition

    @property
    def lost(self) -> bool:
        """True if the block has ended, or the job's lease or claim is lost. Always true in a forked child,
        because the job belongs to the parent."""
        return self.has_ended or os.getpid() != self._process_id or self._claim.is_deleted or self.lease.lost

    def on_success(self, *operations: Operation) -> None:
        """Add writes, built with `clientctl.requests`, to the transaction that removes the job when its block
        ends without an exception. They happen exactly once, however many times the job is attempted.

        Raises `LeaseLost` if the job is lost.
        """
        self._check()
        txn_request([], operations)  # a wrong argument raises here, not at the end of the block
        self.operations += operations

    def retry_after(self, delay: Duration) -> None:
        """Return the job to the queue when its block ends, with or without an exception, and make it
        available again after `delay`. The writes of `on_success` are dropped. Raises `LeaseLost` if the job
        is lost."""
        self._check()
        self.retry_delay_s = _delay_of(delay, "delay")

    def _check(self) -> None:
        if self.lost:
            raise lease_lost(self.lease.id)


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
        self._first_delay_s = _delay_of(retry_delay, "retry_delay")
        self._longest_delay_s = max(self._first_delay_s, _delay_of(max_retry_delay, "max_retry_delay"))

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

        If you choose an `id`, nothing is added while the queue has an unfinished job with that id. With
        `unique_for`, such calls add the job only once within that time, even if it finishes in the meantime.
        Only then is it safe to retry a call that raised `OutcomeUnknown`.
        """
        value, delay_s = to_bytes(value), _delay_of(delay, "delay")
        if id is not None and not (isinstance(id, str) and id):
            raise (ValueError if id == "" else TypeError)("id must be a non-empty string")
        if (unique_s := _delay_of(unique_for, "unique_for")) and id is None:
            raise ValueError("unique_for must be given together with an id")
        name, deadline = (id or "").encode(), trio.current_time() + timeout_of(timeout)

        def remaining_s() -> float | None:
            return None if timeout is None else max(0.0, deadline - trio.current_time())

        while True:
            try:
                if position := await self._try_put(value, delay_s, name, unique_s, remaining_s):
                    return id or position.decode()
            except KeyValueError as error:
                if not is_loss(error):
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
        named = await client.execute_range(range_request(keys.names + name), timeout=remaining_s())
        if name and named.kvs:  # the name outlives a job that was deleted by other means
            job = range_request(keys.jobs + named.kvs[0].value, count_only=True)
            if (await client.execute_range(job, timeout=remaining_s())).count:
                return named.kvs[0].value
        revision, put_at_ms = named.header.revision, now_ms(named.header.cluster_id)
        due_ms = put_at_ms + math.ceil(delay_s * 1000) if delay_s else 0
        position = delayed_position(revision, due_ms) if due_ms else ready_position(revision, put_at_ms)
        lease = await client.marker_leases.get(self.name, unique_s, remaining_s()) if unique_s else 0
        name_revision = named.kvs[0].mod_revision if named.kvs else 0
        request = keys.put(position, value, Attempts(0, due_ms, name), name_revision, lease)
        reply = await client.execute_txn(request, timeout=remaining_s())
        if reply.succeeded or (
            lease and any(marker.lease for marker in reply.responses[0].response_range.kvs)
        ):
            return position
        return None

    async def length(self, *, timeout: Duration | None = None) -> int:
        """Return the number of unfinished jobs, including those that are delayed or being worked on."""
        request = range_request(self._keys.jobs, prefix=True, count_only=True)
        return (await self._client.execute_range(request, timeout=timeout)).count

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
    async def claim(self, timeout: Duration | None) -> AsyncIterator[Job]:
        """Like `take`, but the job is removed only if the block sets its `is_done`.

        :meta private:
        """
        timeout_s = timeout_of(timeout)
        dispatcher = self._client.job_dispatchers.of(self._keys, self.ttl, self._limits)
        claim, lease = await dispatcher.wait(timeout_s)
        job_id = (claim.attempts.name or claim.position).decode(errors="backslashreplace")
        job, is_finished = Job(job_id, claim.job, claim.pair, lease, claim.attempts.begun), False
        try:
            with lease.guard(), self._client.held_keys.guard(job._claim):
                yield job
            job.has_ended = True
            # Outside the guard, whose `LeaseLost` would wrongly say that nothing has been written.
            if job.is_done and job.retry_delay_s is None:
                await dispatcher.claims.finish(claim, lease, job.operations, job.id)
                is_finished = True
        finally:
            job.has_ended = True
            if is_finished:
                dispatcher.on_finished(claim.position)
            else:
                await dispatcher.release(claim, lease, self._retry_delay_s(job))

    def _retry_delay_s(self, job: Job) -> float:
        if job.retry_delay_s is not None:
            return job.retry_delay_s
        return min(self._first_delay_s * 2.0 ** min(job.attempts - 1, 64), self._longest_delay_s)
