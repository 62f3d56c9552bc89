"""Confines an unexpected error to the part of the program in which it occurs.

Every member sees the same requests, certificates and files, so a bug that crashed one server would crash them
all. Each task and callback of a server, except those of Raft and the store, therefore runs under `Contained`,
`supervise` or a handler that calls `report`.
"""

from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Final, Literal

import trio

from raftd.shared.errors import without_groups
from raftd.shared.limits import HOUSEKEEPING_S, RETRY_S, SLOW_INTERVAL_S
from raftd.shared.tasks.clock import current_time
lazy from raftd.shared.log import get_logger

Piece = Literal["handler", "connection", "page", "watch", "callback", "reload", "task"]
"""The kinds of part to which an error can be confined."""
Run = Callable[[], Awaitable[object]]

FIRST_BACKOFF_S: Final = RETRY_S
BACKOFF_MAX_S: Final = SLOW_INTERVAL_S
"""The pause before a failed task is restarted. It doubles with each failure."""
STABLE_S: Final = HOUSEKEEPING_S
"""A task that has run for this long has recovered."""
REPEATED_FAILURES: Final = 3
REPEATED_WITHIN_S: Final = 24 * 3600.0
"""A task keeps failing if it has failed this often within this time. The time is long, because some tasks
work only once an hour."""

contained_errors: Final[Counter[str]] = Counter()
"""The number of unexpected errors in this process, by piece."""
task_owner: Final[ContextVar[object]] = ContextVar("task_owner", default=None)
"""The server that owns the supervised tasks started in this context. Tests run several servers in one
process."""
_failing: Final[dict[_Failures, None]] = {}


def report(piece: Piece, error: BaseException, **fields: object) -> None:
    """Log and count an unexpected error. May be called on any thread."""
    contained_errors[piece] += 1
    get_logger().error(f"unexpected error in a {piece}", **fields, exc_info=error)


class Contained:
    """A context manager that reports an exception instead of raising it, and then calls `end`, which closes
    whatever has failed. `fields` are logged."""

    def __init__(self, piece: Piece, end: Callable[[], object] | None = None, **fields: object) -> None:
        self._piece: Piece = piece
        self._end = end
        self._fields = fields

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None:
            return False
        unexpected, cancellations = _split(error)
        if unexpected is None:
            return False
        report(self._piece, unexpected, **self._fields)
        if self._end is not None:
            with Contained(self._piece, None, **self._fields):
                self._end()
        if cancellations is not None:
            raise cancellations from None
        return True


def _split(error: BaseException) -> tuple[Exception | None, BaseException | None]:
    """Separate errors from cancellations. A nursery raises both if a task fails while it is cancelled."""
    if isinstance(error, Exception):
        return error, None
    return error.split(Exception) if isinstance(error, BaseExceptionGroup) else (None, error)


def spawn_detached(run: Run, piece: Piece, end: Callable[[], object] | None = None) -> None:
    """Start a task that belongs to no nursery. If it fails, call `end`."""

    async def contained() -> None:
        with Contained(piece, end, task=name_of(run)):
            await run()

    trio.lowlevel.spawn_system_task(contained, name=name_of(run))


def spawn_supervised(run: Run) -> None:
    """Start a task that belongs to no nursery, under `supervise`."""
    trio.lowlevel.spawn_system_task(supervise, run, name=name_of(run))


def start_supervised(
    nursery: trio.Nursery, *tasks: Run, is_fatal: Callable[[Exception], bool] | None = None
) -> None:
    """Start each of the tasks under `supervise`."""
    for run in tasks:
        nursery.start_soon(supervise, run, is_fatal, name=name_of(run))


async def supervise(run: Run, is_fatal: Callable[[Exception], bool] | None = None) -> None:
    """Run a task until it returns or is cancelled, and restart it with a backoff whenever it fails. Errors
    for which `is_fatal` returns True are raised instead."""
    failures, backoff_s = _Failures(name_of(run)), FIRST_BACKOFF_S
    try:
        while True:
            began_at = current_time()
            try:
                await run()
                return
            except BaseException as raised:
                error, cancellations = _split(raised)
                if error is None or (is_fatal is not None and is_fatal(error)):
                    raise
                report("task", error, task=failures.task)
                if cancellations is not None:
                    raise cancellations from None
                failures.add(error)
            if current_time() - began_at >= STABLE_S:
                backoff_s = FIRST_BACKOFF_S
            await trio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)
    finally:
        _failing.pop(failures, None)


class _Failures:
    """The last failures of one supervised task."""

    def __init__(self, task: str) -> None:
        self.task = task
        self.owner = task_owner.get()
        self.last_error = ""
        self._times: deque[float] = deque(maxlen=REPEATED_FAILURES)

    def add(self, error: Exception) -> None:
        self._times.append(current_time())
        # Only the type: any client may read the report, and the message may contain another client's data.
        self.last_error = type(without_groups(error)).__name__
        _failing[self] = None

    def keeps_failing(self) -> bool:
        """True if the task has failed repeatedly, and its next failure is not overdue."""
        first, last = self._times[0], self._times[-1]
        is_repeated = len(self._times) == REPEATED_FAILURES and last - first <= REPEATED_WITHIN_S
        return is_repeated and current_time() - last <= max(STABLE_S, last - first)

    def is_broken(self) -> bool:
        """True if the task has failed repeatedly without recovering in between, and has only just done so."""
        first, last = self._times[0], self._times[-1]
        is_repeated = len(self._times) == REPEATED_FAILURES and last - first <= STABLE_S
        return is_repeated and current_time() - last <= 2 * BACKOFF_MAX_S


def failing_tasks() -> dict[str, str]:
    """Return the tasks of this process that keep failing, each with the type of its last error."""
    return {failures.task: failures.last_error for failures in list(_failing) if failures.keeps_failing()}


def has_broken_task() -> bool:
    """True if a task of the caller's `task_owner` fails whenever it is restarted."""
    owner = task_owner.get()
    return any(failures.owner is owner and failures.is_broken() for failures in list(_failing))


def name_of(function: object) -> str:
    """Return a function's name for the log."""
    while isinstance(function, partial):
        function = function.func
    # A compiled coroutine function has only a `__name__`, which includes its class.
    return str(getattr(function, "__qualname__", None) or getattr(function, "__name__", type(function)))
