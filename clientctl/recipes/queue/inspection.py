"""Counts and lists the jobs of a queue, and retries or removes one. None of this needs a worker.

A job's position says whether it is ready, delayed or failed, so the server can count each state as one range
of keys. There are two exceptions: jobs that have a claim, and jobs that have kept their position but have a
due time in their record. Both are found without reading a job's value.
"""

import re
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import batched
from typing import Final, Literal, get_args

from clientctl.config import TXN_OPERATIONS
from clientctl.errors import InvalidRequest, NotDone
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.holders import holder_in
from clientctl.recipes.outages import is_too_large
from clientctl.recipes.queue import positions
from clientctl.recipes.queue.dispatcher import now_ms
from clientctl.recipes.queue.keys import Attempts, JobKeys, StoredJob
from clientctl.recipes.queue.positions import DELAYED_END, DELAYED_START, FAILED_DUE_MS, first_due_at
from clientctl.requests import range_request, txn_request
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import KeyValue

JobState = Literal["ready", "delayed", "running", "failed"]

CHANGE_ATTEMPTS_MAX: Final = 100
"""How often `retry` and `remove` start over if workers keep changing the job."""
_KEYS_PER_JOB: Final = 4
_FAILED_START: Final = first_due_at(FAILED_DUE_MS)


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """The number of jobs in each state. `oldest_ready_age` is the seconds for which the oldest ready job has
    been waiting, or None if no job is ready."""

    ready: int
    delayed: int
    running: int
    failed: int
    oldest_ready_age: float | None


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A job as `Queue.jobs` has found it. `state` is "ready", "delayed", "running" or "failed".

    `time` is when it entered that state or, for a delayed job, when it is due; None if that is not known.
    `holder` names the process that runs it, and `error` says why the last failed attempt has failed. Both may
    be empty. `position` is its place in the list.
    """

    id: str
    state: JobState
    attempts: int
    time: datetime | None
    holder: str
    error: str
    value: bytes
    position: str


def _state_at(due_ms: int, present_ms: int) -> JobState:
    if due_ms >= FAILED_DUE_MS:
        return "failed"
    return "delayed" if due_ms > present_ms else "ready"


def _state_by_position(position: bytes, present_ms: int) -> JobState:
    return "ready" if position < DELAYED_START else _state_at(positions.ready_at_ms(position), present_ms)


def _range_of(state: JobState | None, present_ms: int) -> tuple[bytes, bytes]:
    """Return the range of positions of the jobs in a state, ignoring claims and the due times in records."""
    first_delayed = first_due_at(present_ms + 1)
    ranges = {
        "ready": (b"", first_delayed),
        "delayed": (first_delayed, _FAILED_START),
        "failed": (_FAILED_START, DELAYED_END),
    }
    return ranges.get(state or "", (b"", DELAYED_END))


def _info_of(job: StoredJob, present_ms: int) -> JobInfo:
    holder = holder_in(job.claim.value) if job.is_claimed else None
    state = "running" if job.is_claimed else _state_at(job.due_ms, present_ms)
    if state == "failed":
        time_ms = job.outcome.ended_ms
    elif job.due_ms:
        time_ms = job.due_ms
    else:
        time_ms = positions.ready_at_ms(job.position)
    time: datetime | None = None
    if holder:
        time = holder.since
    elif 0 < time_ms < FAILED_DUE_MS and not job.is_claimed:
        time = datetime.fromtimestamp(time_ms / 1000, UTC)
    return JobInfo(
        id=(job.attempts.name or job.position).decode(errors="backslashreplace"),
        state=state,
        attempts=job.attempts.begun + job.pair.version - 1,
        time=time,
        holder=str(holder or ""),
        error=job.outcome.error if job.is_claimed else job.outcome.after(job.attempts).error,
        value=job.pair.value,
        position=job.position.decode(),
    )


class Inspection:
    """The methods raise the client's errors. `timeout_s` applies to each call to a server."""

    def __init__(self, client: RecipeClient, keys: JobKeys, timeout_s: float | None) -> None:
        self._client = client
        self._keys = keys
        self._timeout_s = timeout_s

    # Reading.

    async def status(self) -> QueueStatus:
        revision, present_ms = await self._revision_and_time()
        counts: Counter[JobState] = Counter()
        for state in ("ready", "delayed", "failed"):
            start, end = (self._keys.jobs + position for position in _range_of(state, present_ms))
            request = range_request(start, end, count_only=True, revision=revision)
            counts[state] = (await self._client.execute_range(request, timeout=self._timeout_s)).count
        due_times = {
            position: due_ms async for position, due_ms in self._waiting_in_place(b"", present_ms, revision)
        }
        states = {position: _state_at(due_ms, present_ms) for position, due_ms in due_times.items()}
        states |= {position: "running" async for position in self._claimed_positions(b"", revision)}
        # The ranges have counted these jobs by their positions, so move each to its real state.
        for position, state in states.items():
            counts[_state_by_position(position, present_ms)] -= 1
            counts[state] += 1
        ready_since = [due_times[position] for position, state in states.items() if state == "ready"]
        for bounds in ((b"", DELAYED_START), (DELAYED_START, first_due_at(present_ms + 1))):
            async with aclosing(self._scan(self._keys.jobs, *bounds, revision)) as pairs:
                async for position, _ in pairs:
                    if position not in states:
                        ready_since.append(positions.ready_at_ms(position))
                        break
        age_s = max(0, present_ms - min(ready_since)) / 1000 if ready_since else None
        # A job that was deleted by other means leaves its record behind until a worker cleans up.
        ready, delayed, running, failed = (max(0, counts[state]) for state in get_args(JobState))
        return QueueStatus(ready, delayed, running, failed, age_s)

    async def jobs(self, state: JobState | None, limit: int, after: bytes) -> list[JobInfo]:
        _, present_ms = await self._revision_and_time()
        jobs: list[JobInfo] = []
        start = after + b"\0" if after else b""
        async with aclosing(self._candidate_positions(state, start, present_ms)) as candidates:
            while len(jobs) < limit:
                batch: list[bytes] = []
                while len(batch) < limit - len(jobs) and (position := await anext(candidates, None)):
                    batch.append(position)
                if not batch:
                    break
                infos = (_info_of(job, present_ms) for job in await self._read_jobs(batch))
                jobs += (job for job in infos if state in (None, job.state))
        return jobs

    async def _revision_and_time(self) -> tuple[int, int]:
        """Return the cluster's revision, and the time by which its jobs are due."""
        request = range_request(self._keys.jobs, count_only=True)
        header = (await self._client.execute_range(request, timeout=self._timeout_s)).header
        return header.revision, now_ms(header.cluster_id)

    async def _candidate_positions(
        self, state: JobState | None, start: bytes, present_ms: int
    ) -> AsyncGenerator[bytes]:
        """Yield the positions of all jobs in this state, and perhaps of others, in ascending order."""
        if state == "running":
            async with aclosing(self._claimed_positions(start)) as claimed:
                async for position in claimed:
                    yield position
            return
        first, end = _range_of(state, present_ms)
        if state in ("delayed", "failed"):
            async with aclosing(self._waiting_in_place(start, present_ms)) as waiting:
                async for position, due_ms in waiting:
                    if _state_at(due_ms, present_ms) == state:
                        yield position
        async with aclosing(self._scan(self._keys.jobs, max(start, first), end)) as pairs:
            async for position, _ in pairs:
                yield position

    async def _claimed_positions(self, start: bytes, revision: int = 0) -> AsyncGenerator[bytes]:
        async with aclosing(self._scan(self._keys.claims, start, DELAYED_END, revision)) as claims:
            async for position, claim in claims:
                if claim.lease:
                    yield position

    async def _waiting_in_place(
        self, start: bytes, present_ms: int, revision: int = 0
    ) -> AsyncGenerator[tuple[bytes, int]]:
        """Yield the position and the due time of each job whose position says that it is ready, and whose
        record has a later time."""
        _, end = _range_of("ready", present_ms)
        async with aclosing(self._scan(self._keys.attempts, start, end, revision)) as records:
            async for position, record in records:
                by_position_ms = positions.ready_at_ms(position) if position >= DELAYED_START else 0
                if (due_ms := Attempts.of(record).due_ms) > by_position_ms:
                    yield position, due_ms

    async def _scan(
        self, prefix: bytes, start: bytes, end: bytes, revision: int = 0
    ) -> AsyncGenerator[tuple[bytes, KeyValue]]:
        """Yield the keys of one kind with their positions. Only records come with their values."""
        if start >= end:
            return
        keys_only = prefix != self._keys.attempts
        request = range_request(prefix + start, prefix + end, keys_only=keys_only, revision=revision)
        async for page in self._client.execute_range_pages(request, timeout=self._timeout_s):
            for pair in page.kvs:
                if parts := self._keys.pattern.fullmatch(pair.key):
                    yield parts[2], pair

    async def _read_jobs(self, job_positions: Sequence[bytes]) -> list[StoredJob]:
        """Return the jobs at these positions, leaving out any that no longer exist."""
        jobs = []
        for batch in batched(job_positions, TXN_OPERATIONS // _KEYS_PER_JOB, strict=False):
            request = txn_request([], [read for position in batch for read in self._keys.reads(position)])
            replies = (await self._client.execute_txn(request, timeout=self._timeout_s)).responses
            for position, job_replies in zip(
                batch, batched(replies, _KEYS_PER_JOB, strict=True), strict=True
            ):
                jobs.append(StoredJob.of(position, job_replies))
        return [job for job in jobs if job.pair.version]

    # Changing.

    async def retry(self, job_id: bytes) -> bool:
        for _ in range(CHANGE_ATTEMPTS_MAX):
            job = await self._find_job(job_id)
            if job is None or job.is_claimed or job.due_ms < FAILED_DUE_MS:
                return False
            position = positions.ready_position(*await self._revision_and_time())
            try:
                reply = await self._client.execute_txn(
                    self._keys.revive(job, position), timeout=self._timeout_s
                )
            except InvalidRequest as error:
                if not is_too_large(error):
                    raise
                reply = await self._client.execute_txn(self._keys.revive(job, None), timeout=self._timeout_s)
            if reply.succeeded:
                return True
        raise _contention_error(job_id)

    async def remove(self, job_id: bytes) -> bool:
        for _ in range(CHANGE_ATTEMPTS_MAX):
            if (job := await self._find_job(job_id)) is None:
                return False
            request = self._keys.withdraw(job) if job.is_claimed else self._keys.remove(job)
            reply = await self._client.execute_txn(request, timeout=self._timeout_s)
            # A job that was only withdrawn from its worker is removed in the next round.
            if reply.succeeded and not job.is_claimed:
                return True
        raise _contention_error(job_id)

    async def _find_job(self, job_id: bytes) -> StoredJob | None:
        """Return the job with this id, which is either a name or, until its first retry, a position."""
        request = range_request(self._keys.names + job_id)
        last_revision = -1
        for _ in range(CHANGE_ATTEMPTS_MAX):
            name_pairs = (await self._client.execute_range(request, timeout=self._timeout_s)).kvs
            position, revision = (
                (name_pairs[0].value, name_pairs[0].mod_revision) if name_pairs else (job_id, 0)
            )
            if revision == last_revision or not re.fullmatch(positions.PATTERN, position):
                return None  # the name is unchanged, so the job is gone, and has not just moved
            if jobs := await self._read_jobs([position]):
                job = jobs[0]
                return job if job_id == (job.attempts.name or position) else None
            last_revision = revision
        raise _contention_error(job_id)


def _contention_error(job_id: bytes) -> NotDone:
    return NotDone(errors.ABORTED, f"workers keep changing the job {job_id.decode()!r}; try again")
