"""Helpers shared by all commands: global flags, the client, standard input, and signals.

Trio, gRPC and protobuf are imported only when a command runs, so that `--help` and usage errors are instant.
"""

import functools
import os
import stat
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
lazy import signal

import click
lazy import trio

from clientctl.cli.global_flags import directory_of, directory_option, global_options
from clientctl.cli.output.streams import DONE, Interrupted, drain, is_interrupt, spooled
from clientctl.cli.parsing import Command, CommandGroup
from clientctl.cli.settings import Settings
from clientctl.cli.target import decide_target
from raftd.shared.systems import IS_WINDOWS, refuse_on_windows
lazy from clientctl.cli.connecting import CommandClient
lazy from clientctl.cli.own_permissions import explain_denial
lazy from clientctl.errors import InvalidRequest, NotDone, OutcomeUnknown
lazy from raftd.shared.errors import PERMISSION_DENIED_ERROR, root_cause

_Handler = Callable[..., int]

_OUTPUT_CHECK_S: Final = 0.1
_EPILOG: Final = "The global flags listed by `clientctl --help` are also accepted here, where they apply."
_UNSET: Final = (0, "0", "")
_NOT_ON_WINDOWS: Final = ("backup", "certs", "deliver", "restore", "setup", "snapshot restore", "teardown")
"""These commands and groups depend on the permissions, file locks or directory syncs of Unix."""


def subcommand(
    group: click.Group, name: str, *, formats: Collection[str] = (), **arguments: Any
) -> Callable[[_Handler], click.Command]:
    """Return a decorator that registers a function `(settings, **parameters) -> exit status` as a command of
    `group`.

    The command also accepts the global flags, but refuses any output format other than the simple one and
    its `formats`.
    """

    def decorate(function: _Handler) -> click.Command:
        @functools.wraps(function)
        def run(**parameters: Any) -> int:
            context = click.get_current_context()
            if context.command_path.partition(" ")[2].startswith(_NOT_ON_WINDOWS):
                refuse_on_windows("this command", click.UsageError)
            if own_directory and (directory := directory_of(context)):
                parameters[str(own_directory.name)] = own_directory.type_cast_value(context, directory)
            return function(decide_target(context, formats), **parameters)

        command: click.Command = group.command(name, epilog=_EPILOG, **{"cls": Command, **arguments})(run)
        for option in command.params:
            if isinstance(option, click.Option) and _has_notable_default(option):
                option.show_default = True
        own_directory = next((option for option in command.params if "--dir" in option.opts), None)
        command.params[:0] = global_options(is_root=False)
        if not own_directory:
            command.params.append(directory_option(is_root=False))
        return command

    return decorate


def _has_notable_default(option: click.Option) -> bool:
    """True if the help should show the option's default. It should not if the default only means "not given",
    or if the help text mentions it already."""
    if option.is_flag or "default" in (option.help or ""):
        return False
    return isinstance(option.default, str | int | float) and option.default not in _UNSET


def subgroup(group: click.Group, name: str, modules: Mapping[str, str] | None = None) -> click.Group:
    """Add a command group, such as `lease`, and return it. `modules` is as in `CommandGroup`."""
    new_group = CommandGroup(name, epilog=_EPILOG, no_args_is_help=False, modules=modules)
    new_group.params += (*global_options(is_root=False), directory_option(is_root=False))
    group.add_command(new_group)
    return new_group


def with_client[Value](
    settings: Settings,
    operate: Callable[[CommandClient], Awaitable[Value]],
    *,
    writes: bool = False,
    waits: bool = False,
) -> Value:
    """Run `operate` with a client in a new Trio event loop, and return its result. With `waits`, `operate`
    does its own waiting for the cluster, so it runs even if no server answers the login. Its first successful
    call then logs in.

    Raises `Interrupted`, or click's UsageError if the settings conflict.
    """
    with spooled(), explaining_interrupts(settings, writes=writes):
        return run_on_trio(settings, operate, waits=waits)


def run_on_trio[Value](
    settings: Settings,
    operate: Callable[[CommandClient], Awaitable[Value]],
    *,
    waits: bool = False,
    session: tuple[int, int] | None = None,
) -> Value:
    """Log in, and run `operate` in a new Trio event loop. `waits` is as in `with_client`. `session` has the
    arguments of `Client.continue_session`, if the fast start has left a write in doubt."""
    client = CommandClient(settings)
    if session:
        client.continue_session(*session)

    async def run() -> Value:
        async with client:
            try:
                await client.sign_in()
            except NotDone as error:
                if session:  # the fast start has already sent a write, which may have been executed
                    raise OutcomeUnknown.from_status(error.as_status()) from None
                if not waits or isinstance(error, InvalidRequest):
                    raise
            try:
                return await operate(client)
            except NotDone as error:
                if wants_explanation(error, settings):
                    await explain_denial(error, client, settings)
                raise

    # Otherwise KeyboardInterrupt could arrive between opening a connection and entering the block that closes
    # it.
    return trio.run(run, restrict_keyboard_interrupt_to_checkpoints=True)


def wants_explanation(error: NotDone, settings: Settings) -> bool:
    """True if the user's own permissions should be added to this error."""
    # A refused watch has etcd's text, but not its code.
    return root_cause(error.as_status()).text == PERMISSION_DENIED_ERROR.text and not settings.as_etcdctl


@contextmanager
def explaining_interrupts(settings: Settings, *, writes: bool) -> Iterator[None]:
    """Turn Ctrl-C into `Interrupted`, with what is known about the outcome."""
    try:
        yield
    except BaseException as error:
        if not is_interrupt(error):
            raise
        if settings.as_etcdctl and not writes:
            raise Interrupted from None
        raise Interrupted.during(writes=writes) from None


async def until_signal[Value](
    operate: Callable[[], Awaitable[Value]], *, unless_ignored: bool = False
) -> Value | None:
    """Run `operate` and return its result. On SIGINT or SIGTERM, cancel it and return None. With
    `unless_ignored`, a SIGINT that is being ignored stays ignored, so that the commands which `operate`
    starts inherit that."""
    is_ignored = unless_ignored and signal.getsignal(signal.SIGINT) == signal.SIG_IGN
    numbers = (signal.SIGTERM,) if is_ignored else (signal.SIGTERM, signal.SIGINT)
    with trio.open_signal_receiver(*numbers) as signals:
        return await race(lambda: anext(signals), operate)


async def race[Value](
    other: Callable[[], Awaitable[object]], operate: Callable[[], Awaitable[Value]]
) -> Value | None:
    """Run `operate` and `other` concurrently, and return the result of `operate`. If `other` finishes first,
    cancel `operate` and return None.

    An exception from either is raised directly, not in an exception group.
    """
    value: Value | None = None
    failures: list[Exception] = []

    async def wait() -> None:
        try:
            await other()
        except Exception as error:
            failures.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        try:
            value = await operate()
        except Exception as error:
            failures.append(error)
        nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]
    return value


async def until_stdout_closes(operate: Callable[[], Awaitable[int]]) -> int:
    """Run `operate` and return its exit status, but cancel it if the reader of standard output closes the
    pipe.

    Otherwise `watch k | head -1` would run until the next event, as it does on Windows, which cannot wait
    for a pipe to close.
    """
    if sys.stdout is None or not stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
        return await operate()

    async def wait_for_pipe_closed() -> None:
        while IS_WINDOWS:  # there, only the thread that writes the output notices a closed pipe
            await trio.sleep(_OUTPUT_CHECK_S)
            drain(0)
        # The write end of a pipe becomes readable when the read end is closed.
        await trio.lowlevel.wait_readable(sys.stdout.fileno())

    status = await race(wait_for_pipe_closed, operate)
    return DONE if status is None else status
