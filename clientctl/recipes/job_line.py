"""The line in which the workers of a queue wait for jobs.

The n-th worker in line claims the n-th free job, so workers do not compete for one. If there are too few
jobs, only the first worker watches for new ones, and each of the others watches the worker ahead of it.

Every step is idempotent, so it is retried when its outcome is unknown, until the lease is lost.
"""

from contextlib import suppress

import trio

from clientctl.config import JOBS_READ_AHEAD, JOBS_WINDOW_REVISIONS, TIMEOUT_S, LeaseLimits
from clientctl.errors import Compacted, LeaseLost
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.job_keys import JobKeys, Survey
from clientctl.recipes.outages import retry
from clientctl.recipes.wait_queue import ENDED_WHILE_WAITING, until_deleted
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse


class JobLine:
    """One client's view of the line. Any number of its workers may wait at once."""

    def __init__(self, client: RecipeClient, keys: JobKeys, limits: LeaseLimits) -> None:
        self._client = client
        self._keys = keys
        self._limits = limits
        # These two size the next read, and never affect its result. etcd counts all keys of a range even if
        # it returns few, so the range of a long queue ends shortly after its first jobs.
        self._jobs_needed = 1
        self._window_end: bytes | None = None

    async def claim(self, lease: Lease, deadline: float) -> tuple[KeyValue, KeyValue] | None:
        """Join the line, and return a job and its new claim; or None if there is no job by `deadline`. Raises
        `LeaseLost` if the worker's key is deleted meanwhile."""
        # The deadline only limits the wait for jobs, so a timeout of 0 still takes a free one.
        with trio.move_on_at(deadline + TIMEOUT_S):
            await self._transact(self._keys.join(lease.id), lease)
            while True:
                survey, place, revision = await self._find_place(lease)
                if place < len(survey.free):
                    request = self._keys.claim(survey.free[place], survey.workers[place], lease.id)
                    reply = await self._transact(request, lease)
                    job, claim = (response.response_range.kvs for response in reply.responses[-2:])
                    # The transaction also fails if it is the retry of one that has succeeded.
                    if job and claim and claim[0].lease == lease.id:
                        return job[0], claim[0]
                    continue
                with trio.move_on_at(deadline) as waiting:
                    if place:
                        ahead = survey.workers[place - 1].key
                        await until_deleted(self._client, [ahead], revision + 1)
                    else:
                        await self._until_a_job_is_free(revision + 1)
                if waiting.cancelled_caught:
                    break
        return None

    async def _find_place(self, lease: Lease) -> tuple[Survey, int, int]:
        """Return the queue, the number of workers ahead, and the revision. The survey includes this worker's
        job, if there is one."""
        own_key = self._keys.worker_of(lease.id)
        limit, end = self._jobs_needed + JOBS_READ_AHEAD, self._window_end
        while True:
            reply = await self._transact(self._keys.survey(limit, end), lease)
            survey = self._keys.surveyed(reply)
            line = [worker.key for worker in survey.workers]
            if own_key not in line:
                raise LeaseLost(errors.NOT_FOUND, ENDED_WHILE_WAITING)
            place = line.index(own_key)
            self._jobs_needed = survey.claims + place + 1
            if survey.last is not None:
                self._window_end = self._keys.jobs_from(survey.last.create_revision + JOBS_WINDOW_REVISIONS)
            if place < len(survey.free) or (survey.last is None and end is None):
                return survey, place, reply.header.revision
            if survey.last is None:
                end = self._window_end = None
            limit = self._jobs_needed + JOBS_READ_AHEAD

    async def _until_a_job_is_free(self, start_revision: int) -> None:
        """Wait until a job is put or returned, or may have been while the connection was lost."""
        with suppress(Compacted):
            async with self._client.watch_request(self._keys.changes(start_revision)) as watch:
                while not self._keys.frees_a_job(await watch.receive()):
                    pass

    async def _transact(self, request: TxnRequest, lease: Lease) -> TxnResponse:
        reply = await retry(lambda: self._client.execute_txn(request), self._limits)
        lease.confirm(reply.header)
        return reply
