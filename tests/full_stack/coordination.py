"""Clients that also update a key, hold a semaphore and work on a queue, if they use the library. They note
what they are told in the `Ledger`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

import trio

from clientctl.errors import KeyValueError, NotDone
from clientctl.recipes.queue import dispatcher as job_dispatcher
from clientctl.recipes.queue import inspection, worker  # noqa: F401 (seams and bugs apply to loaded modules)
from clientctl.requests import put_request
from tests.full_stack.actor import RETRY_S
from tests.full_stack.clients import TIMEOUT_S
from tests.full_stack.connections import Library
from tests.full_stack.ledger import JOBS, LIST, PERMITS, QUEUE, RESULT, SEMAPHORE
from tests.full_stack.locks import TTL_S, WAIT_S
from tests.full_stack.recipes import RecipeClient
from tests.full_stack.vocabulary import means

FEATURE = "coordination"
LONG_WAIT_S = 5.0


class _JobFailed(Exception):
    pass


class CoordinatingClient(RecipeClient):
    @means("appends to the list {size} times at once", 4, FEATURE)
    async def append(self, size: int) -> None:
        async def append_one() -> None:
            async with self._write("updates") as token:
                await self.connection.update(LIST, lambda old: (old or b"") + token + b" ", timeout=TIMEOUT_S)

        if isinstance(self.connection, Library):
            async with trio.open_nursery() as tasks:
                for _ in range(size):
                    tasks.start_soon(append_one)

    @means("holds {size} permits for {seconds} s", 4, FEATURE)
    async def hold_permits(self, size: int, seconds: float) -> None:
        async def hold() -> None:
            await self.connection.credentials()
            try:
                async with semaphore as permit:
                    self.story.count("permits held")
                    self.story.tell(f"{self.name} holds a permit")
                    if not self.cluster.is_recovering:
                        self._known.ledger.admitted(permit.revision)
                    with self._known.beliefs.held(self.cluster, self.name, SEMAPHORE, limit=PERMITS):
                        await trio.sleep(seconds)
            except KeyValueError as error:
                self.story.tell(f"{self.name}: a permit fails, {error}")

        if isinstance(self.connection, Library):
            semaphore = self.connection.semaphore(SEMAPHORE, PERMITS, ttl=TTL_S, timeout=LONG_WAIT_S)
            async with trio.open_nursery() as tasks:
                for _ in range(size):
                    tasks.start_soon(hold)

    @means("queues {size} jobs", 4, FEATURE)
    async def queue_jobs(self, size: int) -> None:
        for _ in range(size if isinstance(self.connection, Library) else 0):
            async with self._write("jobs queued") as token:
                await self.connection.queue(QUEUE).put(token, timeout=TIMEOUT_S)

    @means("works on {size} jobs for {ms} ms", 4, FEATURE)
    async def work(self, size: int, ms: int, fails: bool = False) -> None:
        if isinstance(self.connection, Library):
            queue = self._queue(QUEUE)
            for _ in range(size):
                await self._work_on_one(queue, ms / 1000, fails)

    @means("fails at a job after {ms} ms", 2, FEATURE)
    async def fail_at_a_job(self, ms: int) -> None:
        await self.work(1, ms, fails=True)

    @means("runs a worker for {seconds} s with a timeout of {ms} ms", 4, FEATURE)
    async def run_worker(self, seconds: float, ms: int) -> None:
        """By the number of its token, an attempt succeeds, fails, or ends around its timeout."""

        async def handle(job) -> None:
            number = next(self._known.numbers)
            token, ledger = b"t%d" % number, self._known.ledger
            self.story.tell(f"{self.name} handles the job {job.value.decode()} with {token.decode()}")
            ledger.attempts[job.held.mod_revision], ledger.outcomes[token] = job.attempts, False
            job.on_success(put_request(RESULT, token))
            with self._known.beliefs.held(self.cluster, self.name, b"job " + job.value, lambda: not job.lost):
                await trio.sleep(ms / 1000 * (0.1, 0.1, 1, 2)[number % 4])
            if number % 4 == 0:
                raise _JobFailed
            ledger.outcomes[token] = None

        async def stop() -> None:
            await trio.sleep(seconds)
            queue.stop()

        if isinstance(self.connection, Library):
            await self.connection.credentials()
            queue = self._queue(QUEUE)
            async with trio.open_nursery() as tasks:
                tasks.start_soon(stop)
                with suppress(KeyValueError):
                    await queue.work(handle, concurrency=2, max_attempts=2, job_timeout=ms / 1000)

    @means("retries the failed jobs", 3, FEATURE)
    async def retry_jobs(self) -> None:
        if isinstance(self.connection, Library):
            await self.connection.credentials()
            queue = self._queue(QUEUE)
            with suppress(KeyValueError):
                for job in await queue.jobs("failed", timeout=TIMEOUT_S):
                    if await queue.retry(job.id, timeout=TIMEOUT_S):
                        self.story.count("jobs retried")
                        self.story.tell(f"{self.name} has retried the job {job.value.decode()}")

    @means("removes {size} jobs", 3, FEATURE)
    async def remove_jobs(self, size: int) -> None:
        if isinstance(self.connection, Library):
            await self.connection.credentials()
            queue, removals = self._queue(QUEUE), self._known.ledger.removals
            with suppress(KeyValueError):
                for job in await queue.jobs(limit=size, timeout=TIMEOUT_S):
                    removals.setdefault(job.value, False)
                    if await queue.remove(job.id, timeout=TIMEOUT_S):
                        removals[job.value] = True
                        self.story.count("jobs removed")
                        self.story.tell(f"{self.name} has removed the job {job.value.decode()}")

    async def drain_queue(self) -> None:
        queue = self._queue(QUEUE)
        while self._known.ledger.stored(JOBS):
            await self.retry_jobs()
            await self._work_on_one(queue, 0, fails=False)
            await trio.sleep(RETRY_S)

    async def outlast_recoveries(self) -> None:
        """Use all recipes for as long as the load lasts. Meanwhile one worker waits without a limit, and in
        the end it must get a job."""

        async def take() -> None:
            async with queue.take():
                self.story.count("workers that outlast a recovery")
                self.story.tell(f"{self.name} gets a job after the recoveries")
                tasks.cancel_scope.cancel()

        queue = self._queue(QUEUE + b"-IDLE")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(take)
            while self._known.is_loaded:
                await self.append(1)
                await self.hold_permits(1, RETRY_S)
                await self.queue_jobs(1)
                await self.work(1, 0)
                await trio.sleep(RETRY_S)
            await self.connection.outages.retry_transient(lambda: queue.put("last"))

    def _queue(self, name: bytes):
        job_dispatcher.now = lambda: datetime.fromtimestamp(1e9 + self.story.now, UTC)
        return self.connection.queue(name, ttl=TTL_S, retry_delay=RETRY_S, max_retry_delay=4 * RETRY_S)

    async def _work_on_one(self, queue, seconds: float, fails: bool) -> None:
        async with self._write("jobs finished") as token, queue.take(timeout=WAIT_S) as job:
            self.story.tell(f"{self.name} takes the job {job.value.decode()}, attempt {job.attempts}")
            self.story.count("jobs taken again", job.attempts > 1)
            self._known.ledger.attempts[job.held.mod_revision] = job.attempts
            with self._known.beliefs.held(self.cluster, self.name, b"job " + job.value):
                await trio.sleep(seconds)
            job.on_success(put_request(RESULT, token))
            if fails:
                raise _JobFailed

    @asynccontextmanager
    async def _write(self, kind: str) -> AsyncIterator[bytes]:
        """Yield a new token for the block to write, and note whether it is told that it has."""
        token, outcomes = b"t%d" % next(self._known.numbers), self._known.ledger.outcomes
        await self.connection.credentials()
        outcomes[token] = None
        try:
            yield token
        except (KeyValueError, _JobFailed) as error:
            outcomes[token] = False if isinstance(error, NotDone | _JobFailed) else None
            self.story.tell(f"{self.name}: {token.decode()} fails, {error!r}")
        else:
            outcomes[token] = True
            self.story.count(kind)
            self.story.tell(f"{self.name}: {token.decode()} is among the {kind}")
