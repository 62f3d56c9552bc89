"""A durable queue of jobs, first in, first out. A worker claims a job under a lease, and removes it when the
job is done."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.config import LeaseLimits
from clientctl.errors import KeyValueError, LeaseLost, OutcomeUnknown, WaitTimeout
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.job_keys import JobKeys
from clientctl.recipes.job_line import JobLine
from clientctl.recipes.outages import is_outage
from clientctl.requests import Data, Operation, put_request, range_request, txn_request
from raftd.shared import errors
from raftd.shared.cluster_history import differ
from raftd.shared.etcd.lock_recipe import is_held, quoted
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, LeaseGrantResponse

__all__ = ["Job", "Queue"]


class Job:
    """A job that this worker has claimed. It is the value of a `with queue.take()` block.

    `value` is what was put, and `id` is what `Queue.put` returned. `attempts` counts how often the job has
    been taken, so it is 1 the first time.
    """

    def __init__(self, job_id: str, job: KeyValue, claim: KeyValue, lease: Lease) -> None:
        self.id = job_id
        self.value = job.value
        self.attempts = job.version - 1
        # The rest is for the queue.
        self.key = job.key
        self.lease = lease
        self.operations: list[Operation] = []
        self.is_done = False
        self._held = is_held(claim.key, claim.create_revision)

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempts}, {len(self.value)} bytes>"

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while this worker has the job."""
        return self._held

    @property
    def lost(self) -> bool:
        """True if the block has ended or its lease is lost. It turns true before another worker gets the
        job."""
        return self.lease.lost

    def on_success(self, *operations: Operation) -> None:
        """Add writes, built with `clientctl.requests`, to the transaction that removes the job when its block
        ends without an exception. They happen exactly once, however often the job is attempted.

        Raises `LeaseLost` if the job is lost.
        """
        self.lease.check()
        txn_request([], operations)  # a wrong argument raises here, not at the end of the block
        self.operations += operations


class _Grant(NamedTuple):
    reply: LeaseGrantResponse
    requested_at: float


class Queue:
    """Returned by `Client.queue`. Any number of tasks may share it."""

    def __init__(self, client: RecipeClient, name: bytes, ttl: int, limits: LeaseLimits) -> None:
        self.name = name
        self.ttl = ttl
        self._client = client
        self._limits = limits
        self._keys = JobKeys(name)
        self._line = JobLine(client, self._keys, limits)
        # The leases of finished jobs have no keys. Reusing one saves two writes, and the others just expire.
        self._spare: list[_Grant] = []

    def __repr__(self) -> str:
        return f"<Queue {quoted(self.name)}>"

    async def put(self, value: Data, *, timeout: Duration | None = None) -> str:
        """Add a job to the end of the queue, and return its id. It may raise `OutcomeUnknown`, like any
        write."""
        request = put_request(self._keys.jobs, value)
        now = await self._client.execute_range(range_request(self._keys.jobs), timeout=timeout)
        request.key = self._keys.new_job(now.header.revision)
        await self._client.execute_put(request, timeout=timeout)
        return self._keys.id_of(request.key)

    @asynccontextmanager
    async def take(self, *, timeout: Duration | None = None) -> AsyncIterator[Job]:
        """Wait for the oldest free job, and claim it while the block runs. Raises `WaitTimeout` if there is
        none after `timeout`.

        If the block ends without an exception, the job is removed. If it raises, or the worker dies, the job
        returns to its place in the queue. If the claim is lost, an asynchronous block is cancelled, and
        leaving the block raises `LeaseLost`. Leaving it raises `OutcomeUnknown` if no server confirms the
        removal; the job is then either removed, with its writes, or it returns.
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
        deadline = trio.current_time() + timeout_s
        attempt = partial(self._claim_under_one_lease, deadline, timeout_s)
        async with self._client.outages.rejoining(attempt, deadline) as job:
            yield job

    @asynccontextmanager
    async def _claim_under_one_lease(self, deadline: float, timeout_s: float) -> AsyncIterator[Job]:
        grant = await self._client.outages.outlast(self._grant, deadline)
        lease_id, is_finished = grant.reply.ID, False
        try:
            async with self._client.keep_lease(
                lease_id, grant.reply.TTL, granted_at=grant.requested_at
            ) as lease:
                lease.confirm(grant.reply.header)
                if (claimed := await self._line.claim(lease, deadline)) is None:
                    raise WaitTimeout.of(f"a job in {quoted(self.name)}", timeout_s)
                job = Job(self._keys.id_of(claimed[0].key), *claimed, lease)
                yield job
                claimed_until = trio.current_time() + lease.remaining_s
            # Outside the lease's block, whose `LeaseLost` would wrongly say that nothing has been written.
            if job.is_done:
                await self._finish(job, grant.reply, claimed_until)
                is_finished = True
        finally:
            if is_finished:
                self._spare.append(grant)
            else:
                self._spare.clear()  # whatever has ended this lease may have ended those
                await self._client.revocations.give_up(lease_id)

    async def _grant(self) -> _Grant:
        """Return a lease whose first renewal is not due yet."""
        now = trio.current_time()
        while self._spare:
            if now < (spare := self._spare.pop()).requested_at + spare.reply.TTL / 3:
                return spare
        return _Grant(await self._client.lease_grant(self.ttl), now)

    async def _finish(self, job: Job, grant: LeaseGrantResponse, claimed_until: float) -> None:
        """Remove the job and run its operations, retrying for as long as the claim lasts."""
        request, is_uncertain = self._keys.finish(job.key, job.held, job.operations), False
        with trio.move_on_at(claimed_until):
            while True:
                try:
                    reply = await self._client.execute_txn(request)
                    if reply.succeeded:
                        return
                    if not is_uncertain or reply.responses[0].response_range.count:
                        raise LeaseLost(errors.NOT_FOUND, f"the claim on job {job.id} has ended")
                    # The job is gone. If the lease has outlived it, no other worker has had it, so an
                    # unanswered attempt has removed it.
                    lease = await self._client.lease_time_to_live(grant.ID)
                    if lease.TTL > 0 and not differ(lease.header.cluster_id, grant.header.cluster_id):
                        return
                    break
                except KeyValueError as error:
                    if isinstance(error, LeaseLost) or not (is_uncertain or is_outage(error)):
                        raise
                    is_uncertain |= isinstance(error, OutcomeUnknown)
                await trio.sleep(self._limits.renewal_pause_min_s)
        raise OutcomeUnknown(errors.UNAVAILABLE, f"no server has confirmed the removal of job {job.id}")
