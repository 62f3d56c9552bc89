"""The process around a daemon's Trio program: options, logs, signals, systemd, exit status.

Used by the entry modules of raftd and proxyd.
"""

import gc
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import structlog
import trio

from raftd.shared.process.allocator import keep_freed_memory
from raftd.shared.process.logs import set_level, set_up_logging
from raftd.shared.process.systemd import ServiceManager
from raftd.shared.settings.configuration import (
    Answered,
    Configuration,
    ConfigurationError,
    changed,
    load,
    without_effect,
)
from raftd.shared.settings.installed_version import installed_version

EXIT_OK: Final = 0
EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2
EXIT_STORAGE_REFUSED: Final = 3
EXIT_FENCED: Final = 4

SHUTDOWN_S: Final = 5.0
"""A program that has not ended so long after the first signal is cancelled."""

HURRY_S: Final = 1.0
"""After a second signal it has at most so long: a program that is about to end in order may do so."""

SWITCH_INTERVAL_S: Final = 0.00005
"""The longest time for which a thread keeps the GIL while another one wants it. Python's 5 ms would be the
latency of every change between the Trio thread and the writer threads beside a thread that computes. The
median of a call fell from 0.71 to 0.45 ms with 0.2 ms; with this value a single put takes 3% less again, and
many puts take no more."""

GC_THRESHOLDS: Final = (5_000, 5, 40)
"""Full collections a fifteenth as often as by Python's default (700, 10, 10): with 1,000 open streams each
one holds up every thread, heartbeats included, for some 0.1 s, and finds a few dozen objects."""

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_C = TypeVar("_C", bound=Configuration)


class Daemon(ServiceManager):
    """The process, as the program in it sees it."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        super().__init__(environ)
        self.shutdown_requested = trio.Event()
        """Set by the first SIGTERM or SIGINT: hand over, drain and return within `SHUTDOWN_S`."""
        self.hurried = False
        """Set by the second signal: `HURRY_S` are left."""
        self.on_reload: list[Callable[[], Awaitable[None]]] = []
        """Awaited at each SIGHUP, one after the other, to read again what can change while the program runs.
        They log mistakes and raise nothing."""
        self.why_not_alive: Callable[[], str] = lambda: ""
        """Returns why this process should be restarted, or nothing; for systemd's watchdog and /livez."""
        self.program: Any = None
        """What runs in this process, for a test that looks inside or harms it."""


def run(
    kind: type[_C],
    program: str,
    about: str,
    main: Callable[[_C, Daemon], Awaitable[int]],
    *,
    exit_statuses: Mapping[type[Exception], int] | None = None,
    arguments: Sequence[str] | None = None,
    environ: Mapping[str, str] = os.environ,
) -> int:
    """Run `main(configuration, daemon)` on Trio until it returns its exit status, and return that.

    `exit_statuses` are the errors whose text alone explains them, and their exit status; `ConfigurationError`
    and OSError are among them already. Any other exception is logged with its traceback.
    """
    if not __debug__:
        return _complain(
            program, "python -O removes the checks that guard the data; run without it", EXIT_USAGE
        )
    try:
        given = sys.argv[1:] if arguments is None else arguments
        load_again = partial(load, kind, program, installed_version(), about, given, environ)
        configuration = load_again()
    except Answered as answer:
        try:
            print(answer, flush=True)
        except BrokenPipeError:  # whoever reads, such as `head`, has enough
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_OK
    except ConfigurationError as error:
        return _complain(program, str(error), EXIT_USAGE)
    set_up_logging(configuration.log_level)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()  # what has been imported stays
    keep_freed_memory()
    structlog.get_logger().info("starting", program=program, pid=os.getpid(), **changed(configuration))
    for flag, reason in without_effect(configuration).items():
        structlog.get_logger().warning("an option has no effect", option=flag, reason=reason)
    known: dict[type[Exception], int] = {ConfigurationError: EXIT_USAGE, OSError: EXIT_FAILURE}
    known.update(exit_statuses or {})
    daemon = Daemon(environ)
    daemon.on_reload.append(partial(_reload, load_again, configuration))
    _ignore_signals_that_come_late(daemon)
    try:
        status = trio.run(_supervise, main, configuration, daemon)
    except Exception as error:
        status = _explain(program, error, known)
    if daemon.shutdown_requested.is_set():
        # The interpreter's own end resets handlers that are functions.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
    structlog.get_logger().info("stopped", program=program, status=status)
    return status


def _ignore_signals_that_come_late(daemon: Daemon) -> None:
    """Handle signals that arrive before Trio receives them, by the default, and after it has stopped: then an
    orderly end stays one."""

    def obey(number: int, frame: object) -> None:
        if not daemon.shutdown_requested.is_set():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    for number in _STOP_SIGNALS:
        signal.signal(number, obey)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


async def _supervise(
    main: Callable[[Any, Daemon], Awaitable[int]], configuration: Any, daemon: Daemon
) -> int:
    status, scope = EXIT_FAILURE, trio.CancelScope()
    async with trio.open_nursery() as nursery:
        # Outside the scope, so that signals are still obeyed when what it cancels does not end.
        await nursery.start(_obey_signals, daemon, scope)
        await nursery.start(_reload_at_signals, daemon)
        nursery.start_soon(daemon.show_life, lambda: daemon.why_not_alive())
        nursery.start_soon(daemon.tell_late)
        with scope:
            status = await main(configuration, daemon)
        nursery.cancel_scope.cancel()
    if scope.cancelled_caught:
        after, bound_s = ("a second signal", HURRY_S) if daemon.hurried else ("a signal", SHUTDOWN_S)
        structlog.get_logger().error(
            "cut off: what was under way is not finished", after=after, bound_s=bound_s
        )
    return status


async def _obey_signals(
    daemon: Daemon, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """The first signal asks, the second hurries, the third kills."""
    with trio.open_signal_receiver(*_STOP_SIGNALS) as signals:
        task_status.started()
        async for number in signals:
            name = signal.Signals(number).name
            if not daemon.shutdown_requested.is_set():
                structlog.get_logger().info("stopping", signal=name)
                daemon.stopping()
                scope.deadline = trio.current_time() + SHUTDOWN_S
                daemon.shutdown_requested.set()
            elif not daemon.hurried:
                structlog.get_logger().warning("told again to stop", signal=name, bound_s=HURRY_S)
                daemon.hurried = True
                scope.deadline = min(scope.deadline, trio.current_time() + HURRY_S)
            else:
                structlog.get_logger().error("killed by a third signal", signal=name, status=EXIT_FAILURE)
                os._exit(EXIT_FAILURE)


async def _reload_at_signals(
    daemon: Daemon, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    with trio.open_signal_receiver(signal.SIGHUP) as signals:
        task_status.started()
        async for _ in signals:
            with daemon.reload():
                for read_again in daemon.on_reload:
                    await read_again()


async def _reload(load_again: Callable[[], Configuration], running: Configuration) -> None:
    """Change the log level at once. Other changes wait for a restart, and a mistake changes nothing."""
    try:
        configuration = await trio.to_thread.run_sync(load_again)
    except ConfigurationError as error:
        structlog.get_logger().error("not reloaded", reason=str(error))
        return
    set_level(configuration.log_level)
    now, then = changed(configuration), changed(running)
    waiting = sorted(flag for flag in now.keys() | then.keys() if now.get(flag) != then.get(flag))
    waiting = [flag for flag in waiting if flag != "log-level"]
    structlog.get_logger().info(
        "reloaded", log_level=configuration.log_level, **({"waits_for_restart": waiting} if waiting else {})
    )


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _explain(program: str, error: Exception, known: Mapping[type[Exception], int]) -> int:
    """Print what went wrong, one line for each error that speaks for itself; the gravest decides the
    status."""
    statuses = []
    for leaf in _leaves(error):
        kinds = [kind for kind in type(leaf).__mro__ if kind in known]
        if not kinds:
            structlog.get_logger().critical("unexpected error", exc_info=error)
            return _complain(program, f"unexpected {type(leaf).__name__}: {leaf}", EXIT_FAILURE)
        statuses.append(_complain(program, str(leaf), known[kinds[0]]))
    return max(statuses)


def _complain(program: str, problem: str, status: int) -> int:
    print(f"{program}: {' '.join(problem.split())}", file=sys.stderr)
    return status
