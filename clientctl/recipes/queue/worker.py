"""The loop of `Queue.work`, for all three clients. It runs on Trio, and each client supplies a `Start` that
runs the program's handler where it belongs: on a thread, or in a task of asyncio or Trio.

A handler never runs in the task that holds its job. So the job can be released when its time is up, even if
the handler cannot be interrupted.
"""

import inspect
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final, NamedTuple

import trio

from clientctl.arguments.durations import Duration, seconds_of
from clientctl.errors import KeyValueError, WaitCancelled
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.handles.program_code import log
from clientctl.recipes.queue.job import Job, error_text
from raftd.shared.etcd.lock_recipe import quoted

TAKE_AGAIN_S: Final = 1.0
"""The pause after the cluster has refused to hand out a job, such as for lack of a permission."""
OVERDUE_HANDLERS_MAX: Final = 64
"""This many handlers may keep running after their `job_timeout` without counting towards `concurrency`."""

type Finish = Callable[[BaseException | None], None]
"""Reports that a handler has ended, and with which exception. Any thread may call it."""
type Start = Callable[[Job, Finish], Callable[[], object]]
"""Starts a handler, and returns a function that asks it to stop."""


class WorkOptions(NamedTuple):
    concurrency: int
    max_attempts: float
    job_timeout_s: float

    @classmethod
    def of(cls, concurrency: int, max_attempts: int | None, job_timeout: Duration | None) -> WorkOptions:
        """Check the arguments of `Queue.work`. Raises TypeError or ValueError."""
        _check_count(concurrency, "concurrency")
        if max_attempts is not None:
            _check_count(max_attempts, "max_attempts")
        timeout_s = math.inf if job_timeout is None else seconds_of(job_timeout, "job_timeout")
        if timeout_s <= 0:
            raise ValueError("job_timeout must be positive; for no limit, pass None")
        return cls(concurrency, math.inf if max_attempts is None else max_attempts, timeout_s)


def _check_count(count: int, name: str) -> None:
    if not isinstance(count, int):
        raise TypeError(f"{name} must be a whole number, not {type(count).__name__}")
    if count < 1:
        raise ValueError(f"{name} must be at least 1, but is {count}")


class _Run:
    """One call of the handler. `error` is empty if it has returned."""

    def __init__(self, start: Start, job: Job, queue_name: bytes, deadline: float) -> None:
        self.deadline = deadline
        self.has_ended = trio.Event()
        self.error = ""
        self._job, self._queue_name = job, queue_name
        self._token = trio.lowlevel.current_trio_token()
        self.interrupt = start(job, self._finish)

    def _finish(self, error: BaseException | None) -> None:
        # This runs on the handler's thread, so a slow `__str__` of the error or a slow log handler cannot
        # block the client.
        if error is not None:
            self.error = error_text(error)
        if isinstance(error, Exception | SystemExit):
            job = self._job
            queue = quoted(self._queue_name)
            log(
                "job %r of %s failed in attempt %d",
                job.id,
                queue,
                job.attempts,
                level=logging.ERROR,
                error=error,
            )
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.has_ended.set)


class Worker:
    """Claims jobs and starts a handler for each. `claim` waits for a job, and raises `WaitCancelled` once the
    worker is to stop."""

    def __init__(
        self,
        name: bytes,
        claim: Callable[[], AbstractAsyncContextManager[Job]],
        start: Start,
        options: WorkOptions,
        pause: Callable[[float], Awaitable[None]],
    ) -> None:
        self._name = name
        self._claim = claim
        self._start = start
        self._options = options
        self._pause = pause
        self._has_taken_job = False
        self._overdue_handlers: list[trio.Event] = []
        subject = f"the worker of {quoted(name)}"
        self._refusals = Attempts(FailureLog(f"{subject} cannot take jobs", f"{subject} takes jobs again"))

    async def run(self) -> None:
        """Work until stopped. Raises the client's errors if the very first job cannot be taken."""
        failures: list[Exception] = []

        async def work() -> None:
            try:
                while True:
                    await self._work_on_one()
            except WaitCancelled:
                return
            except (KeyValueError, trio.ClosedResourceError) as error:
                failures.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(self._options.concurrency):
                nursery.start_soon(work)
        if failures:
            raise failures[0]

    async def _work_on_one(self) -> None:
        run: _Run | None = None
        try:
            async with self._claim() as job:
                self._has_taken_job = True
                self._refusals.succeeded()
                run = _Run(self._start, job, self._name, trio.current_time() + self._options.job_timeout_s)
                await self._await_handler(job, run)
        except WaitCancelled:
            raise
        except KeyValueError as error:
            if run is not None:
                log("job %r of %s was not completed: %s", job.id, quoted(self._name), error)
            elif self._has_taken_job:
                self._refusals.failed(error.text, is_lasting=True)
                await self._pause(TAKE_AGAIN_S)
            else:  # most likely a wrong endpoint or a missing permission
                raise
        if run is not None and not run.has_ended.is_set():
            await self._await_abandoned_handler(run)

    async def _await_handler(self, job: Job, run: _Run) -> None:
        """Wait for the handler, and record how it has ended. The loss of the claim cancels this."""
        try:
            with trio.move_on_at(run.deadline):
                await run.has_ended.wait()
        finally:
            if not run.has_ended.is_set():
                job.has_ended = True
                run.interrupt()
        if run.has_ended.is_set():
            job.is_done, job.error = not run.error, run.error
        else:
            job.error = f"timed out after {self._options.job_timeout_s:g} s"
            log("job %r of %s %s", job.id, quoted(self._name), job.error, level=logging.ERROR)

    async def _await_abandoned_handler(self, run: _Run) -> None:
        """Wait for a handler that has lost its job. It counts towards `concurrency` until its timeout."""
        with trio.move_on_at(run.deadline):
            await run.has_ended.wait()
        self._overdue_handlers.append(run.has_ended)
        while True:
            self._overdue_handlers = [
                has_ended for has_ended in self._overdue_handlers if not has_ended.is_set()
            ]
            if len(self._overdue_handlers) <= OVERDUE_HANDLERS_MAX:
                return
            self._refusals.failed(f"{len(self._overdue_handlers)} handlers are hanging", is_lasting=True)
            await self._pause(TAKE_AGAIN_S)


async def run_handler(handler: Callable[[Job], object], job: Job) -> None:
    """Call a handler that should be async. A plain function is accepted too: it has done its work by the time
    it returns, so the job must not count as failed."""
    if inspect.isawaitable(result := handler(job)):
        await result


def start_on_trio(
    nursery: trio.Nursery, handler: Callable[[Job], Awaitable[object]], job: Job, finish: Finish
) -> Callable[[], None]:
    """A `Start` for a handler of the Trio client."""
    scope = trio.CancelScope()

    async def run() -> None:
        with scope:
            try:
                await run_handler(handler, job)
            except BaseException as error:
                finish(error)
                if not isinstance(error, Exception):
                    raise
            else:
                finish(None)

    nursery.start_soon(run)
    return scope.cancel


def start_on_thread(handler: Callable[[Job], object], job: Job, finish: Finish) -> Callable[[], None]:
    """A `Start` for a blocking handler. Nothing can interrupt it, but it sees `job.lost`."""

    def run() -> None:
        try:
            handler(job)
        except BaseException as error:  # even SystemExit ends only this thread
            finish(error)
        else:
            finish(None)

    try:
        trio.lowlevel.start_thread_soon(run, lambda _: None, name="clientctl-job")
    except RuntimeError as error:  # no thread can be started
        finish(error)
    return lambda: None
