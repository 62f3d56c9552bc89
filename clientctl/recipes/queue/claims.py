"""The life cycle of a claim: it is made, and then either finished or released.

Every step is idempotent, so it is retried when its outcome is unknown, until the lease is lost.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from clientctl.config import LeaseLimits
from clientctl.errors import Compacted, InvalidRequest, KeyValueError, LeaseLost, NoSpace, OutcomeUnknown
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.outages import is_lease_loss, is_outage, is_too_large, is_transient
from clientctl.recipes.queue.keys import Attempts, Claim, FreeJob, JobKeys, Outcome, StoredJob
from clientctl.recipes.queue.positions import FAILED_DUE_MS
from clientctl.requests import Operation, txn_request
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse

JOB_MOVED_BYTES_MAX: Final = 256
"""A retry moves a job to the position for its due time only if the job's value is at most this large. Such a
value is smaller than the keys that an attempt writes anyway. A larger job keeps its position, because each
move would store the value again."""


class JobClaims:
    """Claims, finishes and releases the jobs of one queue. `on_transient_error` is called whenever a step of
    `claim` has failed and will be retried."""

    def __init__(
        self,
        client: RecipeClient,
        keys: JobKeys,
        limits: LeaseLimits,
        on_transient_error: Callable[[KeyValueError], None],
    ) -> None:
        self._client = client
        self._keys = keys
        self._limits = limits
        self._on_transient_error = on_transient_error

    async def claim(self, free: FreeJob, lease: Lease) -> Claim | None:
        """Claim a job, and read it. Return None if another worker was first. Raises `InvalidRequest`."""
        is_uncertain = False

        async def transact(request: TxnRequest) -> TxnResponse:
            nonlocal is_uncertain
            with self._client.outages.retry_log() as retry_log:
                while True:
                    try:
                        reply = await self._client.execute_txn(request)
                    except KeyValueError as error:
                        if not (is_transient(error) or is_uncertain) or is_lease_loss(error):
                            raise
                        is_uncertain |= isinstance(error, OutcomeUnknown)
                        self._on_transient_error(error)
                        retry_log.failed(error)
                        await trio.sleep(self._limits.renewal_pause_min_s)
                    else:
                        lease.confirm(reply.header)
                        return reply

        reply = await transact(self._keys.claim(free, lease.id))
        new_attempts = free.attempts._replace(begun=free.attempts.begun + 1)
        if reply.succeeded:
            pair = KeyValue(key=self._keys.claims + free.position, mod_revision=reply.header.revision)
            outcome = Outcome.of(reply.responses[-2].response_range.kvs).after(free.attempts)
            return Claim(
                free.position, reply.responses[-1].response_range.kvs[0], new_attempts, pair, outcome
            )
        if not is_uncertain:
            return None
        # An unanswered attempt may have made the claim.
        reply = await transact(txn_request([], self._keys.reads(free.position)))
        stored = StoredJob.of(free.position, reply.responses)
        if stored.claim.lease != lease.id:
            return None
        claim = Claim(
            free.position, stored.pair, new_attempts, stored.claim, stored.outcome.after(free.attempts)
        )
        if not stored.pair.version:  # somebody has just deleted it
            await transact(self._keys.release(claim, attempts=None))
            return None
        return claim

    async def finish(self, claim: Claim, lease: Lease, operations: Sequence[Operation], job_id: str) -> None:
        """Remove the job and run the operations. Raises `LeaseLost` if the claim has ended, `OutcomeUnknown`
        if no server answers before the lease may expire, and the server's error if it rejects an
        operation."""
        request, is_uncertain = self._keys.finish(claim, operations), False
        with trio.move_on_after(lease.remaining_s):
            while True:
                try:
                    reply = await self._client.execute_txn(request)
                    if reply.succeeded:
                        return
                    job_exists = reply.responses[0].response_range.count
                    if not is_uncertain or job_exists or await self._was_withdrawn(claim):
                        raise LeaseLost(errors.NOT_FOUND, f"the claim on job {job_id} has ended")
                    # The job is gone. If the lease is still alive, no other worker can have claimed the job,
                    # so one of our own attempts, whose reply was lost, has removed it.
                    lease_reply = await self._client.lease_time_to_live(lease.id)
                    lease.confirm(lease_reply.header)
                    if lease_reply.TTL > 0 and not lease.lost:
                        return
                    break
                except Compacted:
                    break
                except KeyValueError as error:
                    if isinstance(error, LeaseLost) or not (is_uncertain or is_outage(error)):
                        raise
                    is_uncertain |= isinstance(error, OutcomeUnknown)
                await trio.sleep(self._limits.renewal_pause_min_s)
        raise OutcomeUnknown(errors.UNAVAILABLE, f"no server has confirmed the removal of job {job_id}")

    async def _was_withdrawn(self, claim: Claim) -> bool:
        """True if the claim was ended by an operator's `remove`, which overwrites the claim's key before
        deleting it. Raises `Compacted`."""
        async with self._client.watch(claim.pair.key, start_revision=claim.pair.mod_revision + 1) as events:
            return (await anext(events)).type == Event.PUT

    async def release(self, claim: Claim, lease: Lease, due_ms: int | None) -> None:
        """Return a job to the queue with its outcome, to be retried at `due_ms`. If `due_ms` is None, return
        the job as if it had not been claimed. If the lease is lost, its expiry frees the job."""
        if due_ms is None:
            in_place = self._keys.release(claim, claim.unused().attempts)
        else:
            in_place = self._keys.postpone(claim, due_ms)
        # A failed job moves just once, and must get out of the way of the workers.
        is_small = len(claim.job.value) + len(claim.attempts.name) <= JOB_MOVED_BYTES_MAX
        move = self._keys.move(claim, due_ms) if due_ms and (is_small or due_ms == FAILED_DUE_MS) else None

        async def try_move() -> bool:
            try:
                return move is not None and (await self._client.execute_txn(move)).succeeded
            except InvalidRequest as error:
                if not is_too_large(error):
                    raise
                return False

        async def attempt() -> None:
            try:
                if not await try_move():
                    await self._client.execute_txn(in_place)
            except NoSpace:  # deletions are still allowed, so only the delay is lost
                await self._client.execute_txn(self._keys.release(claim, attempts=None))

        try:
            with suppress(trio.ClosedResourceError), lease.guard():
                await self._client.outages.retry_until_done(attempt)
        except KeyValueError:
            lease.refused()  # nothing else would remove the claim

    async def clean_up(self, position: bytes, attempts: Attempts) -> None:
        """Try once to delete what remains of a job that is gone. The next load of the queue retries."""
        with suppress(KeyValueError, trio.ClosedResourceError):
            await self._client.execute_txn(self._keys.clean_up(position, attempts))
