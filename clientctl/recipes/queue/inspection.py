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
    return "failed" if due_ms >= FAILED_DUE_MS else "delayed" if due_ms > present_ms else "ready"


def _state_by_position(position: bytes, present_ms: int) -> JobState:
    return "ready" if position < DELAYED_START else _state_at(positions.ready_at_ms(position), present_ms)


def _range_of(state: JobState | None, present_ms: int) -> tuple[bytes, bytes]:
    """Return the range of positions of the jobs in a state, ignoring claims and the due times in records."""
    later = first_due_at(present_ms + 1)
    ranges = {
        "ready": (b"", later),
        "delayed": (later, _FAILED_START),
        "failed": (_FAILED_START, DELAYED_END),
    }
    return ranges.get(state or "", (b"", DELAYED_END))


def _info_of(job: StoredJob, present_ms: int) -> JobInfo:
    holder = holder_in(job.claim.value) if job.is_claimed else None
    state = "running" if job.is_claimed else _state_at(job.due_ms, present_ms)
    time_ms = job.outcome.ended_ms if state == "failed" else job.due_ms or positions.ready_at_ms(job.position)
    is_known = 0 < time_ms < FAILED_DUE_MS and not job.is_claimed
    return JobInfo(
        id=(job.attempts.name or job.position).decode(errors="backslashreplace"),
        state=state,
        attempts=job.attempts.begun + job.pair.version - 1,
        time=holder.since if holder else datetime.fromtimestamp(time_ms / 1000, UTC) if is_known else None,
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
        revision, present_ms = await self._present()
        counts: Counter[JobState] = Counter()
        for state in ("ready", "delayed", "failed"):
            start, end = (self._keys.jobs + position for position in _range_of(state, present_ms))
            request = range_request(start, end, count_only=True, revision=revision)
            counts[state] = (await self._client.execute_range(request, timeout=self._timeout_s)).count
        due_times = {at: due_ms async for at, due_ms in self._waiting_in_place(b"", present_ms, revision)}
        states = {position: _state_at(due_ms, present_ms) for position, due_ms in due_times.items()}
        states |= {position: "running" async for position in self._claimed(b"", revision)}
        for position, state in states.items():
            counts[_state_by_position(position, present_ms)] -= 1
            counts[state] += 1
        ready_since = [due_times[position] for position, state in states.items() if state == "ready"]
        for lane in ((b"", DELAYED_START), (DELAYED_START, first_due_at(present_ms + 1))):
            async with aclosing(self._scan(self._keys.jobs, *lane, revision)) as found:
                async for position, _ in found:
                    if position not in states:
                        ready_since.append(positions.ready_at_ms(position))
                        break
        age_s = max(0, present_ms - min(ready_since)) / 1000 if ready_since else None
        # A job that was deleted by other means leaves its record behind until a worker cleans up.
        ready, delayed, running, failed = (max(0, counts[state]) for state in get_args(JobState))
        return QueueStatus(ready, delayed, running, failed, age_s)

    async def jobs(self, state: JobState | None, limit: int, after: bytes) -> list[JobInfo]:
        _, present_ms = await self._present()
        listed: list[JobInfo] = []
        start = after + b"\0" if after else b""
        async with aclosing(self._candidates(state, start, present_ms)) as candidates:
            while len(listed) < limit:
                batch: list[bytes] = []
                while len(batch) < limit - len(listed) and (position := await anext(candidates, None)):
                    batch.append(position)
                if not batch:
                    break
                found = (_info_of(job, present_ms) for job in await self._read(batch))
                listed += (job for job in found if state in (None, job.state))
        return listed

    async def _present(self) -> tuple[int, int]:
        """Return the cluster's revision, and the time by which its jobs are due."""
        request = range_request(self._keys.jobs, count_only=True)
        header = (await self._client.execute_range(request, timeout=self._timeout_s)).header
        return header.revision, now_ms(header.cluster_id)

    async def _candidates(
        self, state: JobState | None, start: bytes, present_ms: int
    ) -> AsyncGenerator[bytes]:
        """Yield the positions of all jobs in this state, and perhaps of others, in ascending order."""
        if state == "running":
            async with aclosing(self._claimed(start)) as claimed:
                async for position in claimed:
                    yield position
            return
        first, end = _range_of(state, present_ms)
        if state in ("delayed", "failed"):
            async with aclosing(self._waiting_in_place(start, present_ms)) as waiting:
                async for position, due_ms in waiting:
                    if _state_at(due_ms, present_ms) == state:
                        yield position
        async with aclosing(self._scan(self._keys.jobs, max(start, first), end)) as found:
            async for position, _ in found:
                yield position

    async def _claimed(self, start: bytes, revision: int = 0) -> AsyncGenerator[bytes]:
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

    async def _read(self, wanted: Sequence[bytes]) -> list[StoredJob]:
        """Return the jobs at these positions, leaving out any that no longer exist."""
        jobs = []
        for batch in batched(wanted, TXN_OPERATIONS // _KEYS_PER_JOB, strict=False):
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
            job = await self._find(job_id)
            if job is None or job.is_claimed or job.due_ms < FAILED_DUE_MS:
                return False
            position = positions.ready_position(*await self._present())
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
        raise _kept_changing(job_id)

    async def remove(self, job_id: bytes) -> bool:
        for _ in range(CHANGE_ATTEMPTS_MAX):
            if (job := await self._find(job_id)) is None:
                return False
            request = self._keys.withdraw(job) if job.is_claimed else self._keys.remove(job)
            if (
                await self._client.execute_txn(request, timeout=self._timeout_s)
            ).succeeded and not job.is_claimed:
                return True
        raise _kept_changing(job_id)

    async def _find(self, job_id: bytes) -> StoredJob | None:
        """Return the job with this id, which is either a name or, until its first retry, a position."""
        request, last_revision = range_request(self._keys.names + job_id), -1
        for _ in range(CHANGE_ATTEMPTS_MAX):
            named = (await self._client.execute_range(request, timeout=self._timeout_s)).kvs
            position, revision = (named[0].value, named[0].mod_revision) if named else (job_id, 0)
            if revision == last_revision or not re.fullmatch(positions.PATTERN, position):
                return None  # the name is unchanged, so the job is gone, and has not just moved
            for job in await self._read([position]):
                return job if job_id == (job.attempts.name or position) else None
            last_revision = revision
        raise _kept_changing(job_id)


def _kept_changing(job_id: bytes) -> NotDone:
    return NotDone(errors.ABORTED, f"workers keep changing the job {job_id.decode()!r}; try again")
