"""A durable queue of jobs, oldest first. A worker claims a job under a lease, and removes it when the job is
done."""

import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.config import JOB_DELAY_MAX_S, JOB_RETRY_DELAY_MAX_S, JOB_RETRY_DELAY_S, LeaseLimits
from clientctl.leases import Lease, lease_lost
from clientctl.recipes.job_dispatcher import WorkerClient, now_ms
from clientctl.recipes.job_keys import Attempts, JobKeys, is_held, new_position
from clientctl.requests import Data, Operation, range_request, to_bytes, txn_request
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare

__all__ = ["Job", "Queue"]


def _delay_of(delay: Duration, name: str) -> float:
    """Return the seconds of a delay. Raises TypeError or ValueError."""
    if not 0 <= (delay_s := seconds_of(delay, name)) <= JOB_DELAY_MAX_S:
        raise ValueError(f"{name} must be between 0 and a hundred years, but is {delay_s:g} s")
    return delay_s


class Job:
    """A job that this worker has claimed. It is the value of a `with queue.take()` block.

    `value` is what was put, and `id` is what `Queue.put` returned. `attempts` counts how often the job has
    been taken, so it is 1 the first time.
    """

    def __init__(self, job_id: str, job: KeyValue, claim: KeyValue, lease: Lease, recorded: int = 0) -> None:
        self.id = job_id
        self.value = job.value
        # Workers of the development versions do not record their attempts, but rewrite the job.
        self.attempts = recorded + job.version - 1
        # The rest is for the queue.
        self.key = job.key
        self.lease = lease
        self.operations: list[Operation] = []
        self.is_done = self.has_ended = False
        self.retry_delay_s: float | None = None
        self._claim = claim
        self._process_id = os.getpid()

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempts}, {len(self.value)} bytes>"

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while this worker has the job."""
        return is_held(self._claim)

    @property
    def lost(self) -> bool:
        """True if the block has ended or its lease is lost. It turns true before another worker gets the
        job. Always true in a forked child, because the job belongs to the parent."""
        return self.has_ended or os.getpid() != self._process_id or self.lease.lost

    def on_success(self, *operations: Operation) -> None:
        """Add writes, built with `clientctl.requests`, to the transaction that removes the job when its block
        ends without an exception. They happen exactly once, however often the job is attempted.

        Raises `LeaseLost` if the job is lost.
        """
        self._check()
        txn_request([], operations)  # a wrong argument raises here, not at the end of the block
        self.operations += operations

    def retry_after(self, delay: Duration) -> None:
        """Return the job to the queue when its block ends, with or without an exception, and have it wait
        for `delay`. The writes of `on_success` are dropped. Raises `LeaseLost` if the job is lost."""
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
        self, value: Data, *, delay: Duration = 0, id: str | None = None, timeout: Duration | None = None
    ) -> str:
        """Add a job to the end of the queue, and return its id. No worker gets it before `delay` has passed.

        If you choose an `id`, nothing is added while the queue has a job with that id, so the call is safe to
        repeat. It may raise `OutcomeUnknown`, like any write.
        """
        keys, value, delay_s = self._keys, to_bytes(value), _delay_of(delay, "delay")
        if id is not None and not (isinstance(id, str) and id):
            raise (ValueError if id == "" else TypeError)("id must be a string that is not empty")
        name, deadline = (id or "").encode(), trio.current_time() + timeout_of(timeout)

        def remaining_s() -> float | None:
            return None if timeout is None else max(0.0, deadline - trio.current_time())

        while True:
            named = await self._client.execute_range(range_request(keys.names + name), timeout=remaining_s())
            if id and named.kvs:  # the name outlives a job that was deleted by other means
                job = range_request(keys.jobs + named.kvs[0].value, count_only=True)
                if (await self._client.execute_range(job, timeout=remaining_s())).count:
                    return id
            due_ms = now_ms(named.header.cluster_id) + math.ceil(delay_s * 1000) if delay_s else 0
            position, name_revision = new_position(named.header.revision), 0
            if named.kvs:
                name_revision = named.kvs[0].mod_revision
            request = keys.put(position, value, Attempts(0, due_ms, name), name_revision)
            if (await self._client.execute_txn(request, timeout=remaining_s())).succeeded:
                return id or position.decode()

    async def length(self, *, timeout: Duration | None = None) -> int:
        """Return the number of unfinished jobs, including those that are delayed or being worked on."""
        request = range_request(self._keys.jobs, prefix=True, count_only=True)
        return (await self._client.execute_range(request, timeout=timeout)).count

    @asynccontextmanager
    async def take(self, *, timeout: Duration | None = None) -> AsyncIterator[Job]:
        """Wait for a free job, and claim it while the block runs. Raises `WaitTimeout` if there is none after
        `timeout`.

        If the block ends without an exception, the job is removed. If it raises, the job returns to its place
        in the queue after the retry delay; if the worker dies, after the `ttl`. If the claim is lost, an
        asynchronous block is cancelled, and leaving the block raises `LeaseLost`. Leaving it raises
        `OutcomeUnknown` if no server confirms the removal; the job is then either removed, with its writes,
        or it returns.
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
            with lease.guard():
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
