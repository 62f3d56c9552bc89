"""Runs a Trio program as a daemon: options, logging, signals, systemd and exit status.

Used by the entry modules of raftd and proxyd.
"""

import gc
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog
import trio

from raftd.serving.process.allocator import keep_freed_memory
from raftd.serving.process.log_output import LogOutput
from raftd.serving.process.logs import set_level, set_up_logging
from raftd.serving.process.loop_monitor import loop_monitor
from raftd.serving.process.scheduling import adapt_time_slices
from raftd.serving.process.systemd import ServiceManager
from raftd.serving.transport.descriptors import raise_soft_limit
from raftd.serving.transport.listener import AddressInUse
from raftd.shared.crashes import log_stacks_on_crash
from raftd.shared.settings.configuration import (
    Answered,
    Configuration,
    Refused,
    changed,
    listening_flag,
    load,
)
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.installed_version import installed_runtime, installed_version
from raftd.shared.standard_error import replace_standard_error
from raftd.shared.systems import pip_install
from raftd.shared.tasks import event_loop
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained, name_of, start_supervised, supervise

EXIT_OK: Final = 0
EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2
EXIT_STORAGE_REFUSED: Final = 3
EXIT_FENCED: Final = 4

SHUTDOWN_S: Final = 5.0
"""The grace period after the first stop signal. After it, the program is cancelled."""

FORCED_SHUTDOWN_S: Final = 1.0
"""The grace period after a second signal, enough for a program that has almost shut down."""

SWITCH_INTERVAL_S: Final = 0.00005
"""The longest time that a thread holds the GIL while another one waits for it. With Python's default of 5 ms,
every handoff between the Trio thread and the writer threads would take that long whenever a thread is
computing. At 0.2 ms the median call fell from 0.71 to 0.45 ms; this value saves another 3% on a single put,
and costs nothing under load."""

GC_THRESHOLDS: Final = (5_000, 5, 40)
"""Makes full collections a fifteenth as frequent as with Python's default (700, 10, 10). With 1,000 open
streams, each full collection stalls all threads, including heartbeats, for about 0.1 s, and finds only a few
dozen objects."""

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


class Daemon(ServiceManager):
    """The program's interface to its process: shutdown, reload and systemd."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        super().__init__(environ)
        self.shutdown_requested = trio.Event()
        """Set by the first SIGTERM or SIGINT. The program should hand over, drain, and return within
        `SHUTDOWN_S`."""
        self.shutdown_forced = False
        """Set by the second signal, after which `FORCED_SHUTDOWN_S` seconds remain."""
        self.on_reload: list[Callable[[], Awaitable[None]]] = []
        """Callbacks awaited in order at each SIGHUP, to reload settings that can change at runtime."""
        self.why_not_alive: Callable[[], str] = lambda: ""
        """Returns why this process should be restarted, or "" if it is healthy. Used by systemd's watchdog
        and /livez."""
        self.program: Any = None
        """The running program, for tests that inspect it or inject faults."""
        self.scope = trio.CancelScope()
        """Cancels the program at the end of its grace period."""


def run[C: Configuration](
    kind: type[C],
    program: str,
    about: str,
    main: Callable[[C, Daemon], Awaitable[int]],
    *,
    exit_statuses: Mapping[type[Exception], int] | None = None,
    file_problems: Callable[[C], Iterable[str]] = lambda configuration: (),
    arguments: Sequence[str] | None = None,
    environ: Mapping[str, str] = os.environ,
) -> int:
    """Run `main(configuration, daemon)` on Trio, and return its exit status.

    `exit_statuses` maps expected errors, which are reported by their message alone, to exit statuses.
    `ConfigurationError` and OSError are always included. Any other exception is logged with its traceback.
    If the configuration is refused, the lines of `file_problems` are printed too, so that one attempt shows
    all that must change.
    """
    log_stacks_on_crash()
    replace_standard_error()
    if not __debug__:
        return _print_error(
            program, "python -O removes the checks that protect the data; run without it", EXIT_USAGE
        )
    try:
        command_line = sys.argv[1:] if arguments is None else arguments
        version = f"{installed_version()}\n{installed_runtime()}"
        load_configuration = partial(load, kind, program, version, about, command_line, environ)
        configuration = load_configuration()
    except Answered as answer:
        try:
            print(answer, flush=True)
        except BrokenPipeError:  # the reader, such as `head`, closed the pipe
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_OK
    except ConfigurationError as error:
        return _print_refusal(program, error, file_problems)
    output = set_up_logging(configuration.log_level)
    raise_soft_limit()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()  # exempts everything imported so far from collection
    keep_freed_memory()
    _log_start(program, configuration)
    status_by_error: dict[type[Exception], int] = {ConfigurationError: EXIT_USAGE, OSError: EXIT_FAILURE}
    status_by_error.update(exit_statuses or {})
    daemon = Daemon(environ)
    daemon.on_reload.append(partial(_reload, load_configuration, configuration))
    _install_fallback_handlers(daemon)
    try:
        status = event_loop.run(_run_main, main, configuration, daemon, output)
    except Exception as error:
        status = _report_error(program, error, status_by_error, output, configuration)
    if daemon.shutdown_requested.is_set():
        # Interpreter shutdown resets Python signal handlers to the default, but leaves SIG_IGN in place.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
    structlog.get_logger().info("stopped", program=program, status=status)
    return status


def _print_refusal(
    program: str, error: ConfigurationError, file_problems: Callable[[Any], Iterable[str]]
) -> int:
    problems = str(error).splitlines()
    if isinstance(error, Refused):
        problems += file_problems(error.configuration)
    for problem in dict.fromkeys(problems):
        _print_error(program, problem, EXIT_USAGE)
    return EXIT_USAGE


def _log_start(program: str, configuration: Configuration) -> None:
    structlog.get_logger().info("starting", program=program, pid=os.getpid(), **changed(configuration))
    for flag, reason in configuration.ignored.items():
        structlog.get_logger().warning("an option has no effect", option=flag, reason=reason)
    for flag, reason in configuration.not_obeyed().items():
        structlog.get_logger().warning("an option cannot be applied as specified", option=flag, reason=reason)
    if version := event_loop.untested_trio():
        structlog.get_logger().warning(
            "the fast event loop is disabled, because it has not been tested with this version of Trio: "
            "calls will be slower",
            trio=version,
            remedy=pip_install(f"trio=={event_loop.TESTED_TRIO_VERSION}"),
        )


def _install_fallback_handlers(daemon: Daemon) -> None:
    """Install the handler for when Trio is not receiving signals. Before startup, a signal has its default
    effect. After a shutdown was requested it is ignored, so that a clean exit stays clean."""

    def handle(number: int, frame: object) -> None:
        if not daemon.shutdown_requested.is_set():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    for number in _STOP_SIGNALS:
        signal.signal(number, handle)
    # Scripts that rotate logs send the latter two to any daemon, and etcd ignores them as well.
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)


async def _run_main(
    main: Callable[[Any, Daemon], Awaitable[int]], configuration: Any, daemon: Daemon, output: LogOutput
) -> int:
    status = EXIT_FAILURE
    scope = daemon.scope
    async with trio.open_nursery() as nursery:
        # Outside the scope, so that signals are still handled if the cancelled program hangs.
        await nursery.start(
            _receive_signals, _STOP_SIGNALS, partial(_handle_stop_signals, daemon, scope, output)
        )
        await nursery.start(_receive_signals, (signal.SIGHUP,), partial(_handle_reload_signals, daemon))
        ping_watchdog = partial(daemon.ping_watchdog, lambda: daemon.why_not_alive())
        start_supervised(nursery, ping_watchdog, daemon.retry_unsent, adapt_time_slices, loop_monitor.run)
        with scope:
            status = await main(configuration, daemon)
        nursery.cancel_scope.cancel()
    if scope.cancelled_caught:
        after, bound_s = (
            ("a second signal", FORCED_SHUTDOWN_S) if daemon.shutdown_forced else ("a signal", SHUTDOWN_S)
        )
        structlog.get_logger().error("shutdown timed out with work in flight", after=after, bound_s=bound_s)
    return status


async def _receive_signals(
    numbers: Sequence[int],
    handle: Callable[[AsyncIterator[int]], Awaitable[None]],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Pass signals to `handle`. They are queued while it is being restarted."""
    with trio.open_signal_receiver(*numbers) as signals:
        task_status.started()
        await supervise(partial(handle, signals))


async def _handle_stop_signals(
    daemon: Daemon, scope: trio.CancelScope, output: LogOutput, signals: AsyncIterator[int]
) -> None:
    """The first signal starts a graceful shutdown, the second shortens the grace period, and the third exits
    immediately."""
    async for number in signals:
        name = signal.Signals(number).name
        if not daemon.shutdown_requested.is_set():
            structlog.get_logger().info("stopping", signal=name)
            daemon.stopping()
            scope.deadline = current_time() + SHUTDOWN_S
            daemon.shutdown_requested.set()
        elif not daemon.shutdown_forced:
            structlog.get_logger().warning("second stop signal", signal=name, bound_s=FORCED_SHUTDOWN_S)
            daemon.shutdown_forced = True
            scope.deadline = min(scope.deadline, current_time() + FORCED_SHUTDOWN_S)
        else:
            structlog.get_logger().error("killed by a third signal", signal=name, status=EXIT_FAILURE)
            output.drain()
            os._exit(EXIT_FAILURE)


async def _handle_reload_signals(daemon: Daemon, signals: AsyncIterator[int]) -> None:
    async for _ in signals:
        with daemon.reload():
            for callback in daemon.on_reload:
                with Contained("reload", function=name_of(callback)):
                    await callback()


async def _reload(load_configuration: Callable[[], Configuration], running: Configuration) -> None:
    """Reload the configuration and apply the log level. Other changes need a restart; an invalid
    configuration changes nothing."""
    try:
        configuration = await trio.to_thread.run_sync(load_configuration)
    except ConfigurationError as error:
        structlog.get_logger().error("not reloaded", reason=str(error))
        return
    set_level(configuration.log_level)
    new_options, running_options = changed(configuration), changed(running)
    changed_flags = sorted(
        flag
        for flag in new_options.keys() | running_options.keys()
        if new_options.get(flag) != running_options.get(flag)
    )
    changed_flags = [flag for flag in changed_flags if flag != "log-level"]
    structlog.get_logger().info(
        "reloaded",
        log_level=configuration.log_level,
        **({"waits_for_restart": changed_flags} if changed_flags else {}),
    )


def _leaf_errors(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_errors(inner)
    else:
        yield error


def _report_error(
    program: str,
    error: Exception,
    status_by_error: Mapping[type[Exception], int],
    output: LogOutput,
    configuration: Configuration,
) -> int:
    """Print one line per expected error, and return the highest of their exit statuses. An unexpected error
    is logged with its traceback."""
    statuses = []
    for leaf in _leaf_errors(error):
        kinds = [kind for kind in type(leaf).__mro__ if kind in status_by_error]
        if not kinds:
            structlog.get_logger().critical("unexpected error", exc_info=error)
            return _print_error(program, f"unexpected {type(leaf).__name__}: {leaf}", EXIT_FAILURE, output)
        problems = _problems_in(leaf, configuration)
        statuses += [
            _print_error(program, problem, status_by_error[kinds[0]], output) for problem in problems
        ]
    return max(statuses)


def _problems_in(error: BaseException, configuration: Configuration) -> list[str]:
    if isinstance(error, AddressInUse) and (flag := listening_flag(configuration, error.address)):
        return [
            configuration.respelled(f"{error}; stop that process, or choose another address with --{flag}")
        ]
    return str(error).splitlines() if isinstance(error, ConfigurationError) else [str(error)]


def _print_error(program: str, problem: str, status: int, output: LogOutput | None = None) -> int:
    line = f"{program}: {' '.join(problem.split())}"
    if output is None:
        print(line, file=sys.stderr)
    else:
        output.msg(line)
    return status
