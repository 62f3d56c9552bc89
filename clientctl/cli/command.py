"""The parts that all verbs share: global flags, the client, standard input, commands of the user's.

Trio, gRPC and protobuf are imported only when a verb runs, so that `--help` and usage errors are instant.
"""

import functools
import os
import stat
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from clientctl.cli.global_flags import global_options, settings_of
from clientctl.cli.output.streams import COMMAND_NOT_RUN, DONE, Interrupted
from clientctl.cli.parsing import Verb, VerbGroup
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from clientctl.cli.connecting import VerbClient
    from clientctl.client import Client
    from raftd.shared.session_stream.kinds import Kind

_Value = TypeVar("_Value")
_Reply = TypeVar("_Reply", bound="Message")
_Verb = Callable[..., int]


def verb(group: click.Group, name: str, **arguments: Any) -> Callable[[_Verb], click.Command]:
    """Return a decorator that adds a function `(settings, **parameters) -> exit status` to `group` as a verb.

    The verb takes the global flags too.
    """

    def decorate(function: _Verb) -> click.Command:
        @functools.wraps(function)
        def run(**parameters: Any) -> int:
            return function(settings_of(click.get_current_context()), **parameters)

        epilog = "The flags of `clientctl --help` may stand here as well."
        kind = {"cls": Verb, **arguments}
        return group.command(name, epilog=epilog, **kind)(global_options()(run))

    return decorate


def subgroup(name: str, about: str) -> click.Group:
    """Return a group of verbs, such as `lease`. It takes the global flags too, so that they may stand
    anywhere."""
    epilog = "The flags of `clientctl --help` may stand here as well."
    return global_options()(VerbGroup(name, help=about, epilog=epilog, no_args_is_help=False))


def with_client(
    settings: Settings, operate: "Callable[[VerbClient], Awaitable[_Value]]", *, writes: bool = False
) -> _Value:
    """Run `operate` with a client, in a Trio program of its own, and return its result.

    If the application was given the session of an unanswered write, the client continues it. Raises
    `Interrupted`, and click's UsageError if the settings do not fit together.
    """
    import trio

    from clientctl.cli.connecting import VerbClient

    client = VerbClient(settings)
    if session := click.get_current_context().find_root().obj:
        client.continue_session(session)

    async def run() -> _Value:
        async with client:
            await client.sign_in()
            return await operate(client)

    try:
        # Anywhere else KeyboardInterrupt could come between a connection's opening and the block that closes
        # it again.
        return trio.run(run, restrict_keyboard_interrupt_to_checkpoints=True)
    except BaseException as error:
        if not _is_interrupt(error):
            raise
        if settings.as_etcdctl and not writes:
            raise Interrupted from None
        raise Interrupted.during(writes=writes) from None


def execute_write(
    settings: Settings,
    kind: "Kind",
    request: "Message",
    reply: _Reply,
    operate: "Callable[[Client], Awaitable[_Reply]]",
) -> _Reply:
    """Do one write, and return `reply` with the server's answer in it, or what `operate` returns.

    `operate` does the same write with a client. It is called if the fast start does not do.
    Raises what `with_client` raises.
    """
    from clientctl.cli.fast_start.write import Unanswered, execute

    root = click.get_current_context().find_root()
    if not root.obj:
        try:
            body = execute(settings, kind, request.SerializeToString())
        except Unanswered as unanswered:
            root.obj = unanswered.session
        else:
            if body is not None:
                reply.ParseFromString(body)
                return reply
    return with_client(settings, operate, writes=True)


async def until_signal(operate: "Callable[[], Awaitable[_Value]]") -> "_Value | None":
    """Run `operate`, and return its value. At SIGINT or SIGTERM cancel it, and return None."""
    import signal

    import trio

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        return await until_end_of(lambda: anext(signals), operate)


async def until_end_of(
    other: "Callable[[], Awaitable[object]]", operate: "Callable[[], Awaitable[_Value]]"
) -> "_Value | None":
    """Run `operate`, and return its value. When `other`, which runs beside it, ends first, cancel it, and
    return None.

    An exception of either is raised as it is, and not in a group.
    """
    import trio

    value: _Value | None = None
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


async def while_read(operate: "Callable[[], Awaitable[int]]") -> int:
    """Run `operate`, and return its exit status. End it when nobody reads standard output any more.

    Without this, `watch k | head -1` would go on until the next event.
    """
    if sys.stdout is None or not stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
        return await operate()
    import trio

    async def reader_has_left() -> None:
        # The end of a pipe that is written to becomes readable when the other one is closed.
        await trio.lowlevel.wait_readable(sys.stdout.fileno())

    status = await until_end_of(reader_has_left, operate)
    return DONE if status is None else status


async def run_command(command: "Sequence[str]", variables: dict[str, str]) -> "tuple[int, str]":
    """Run a command of the user's, with the standard streams of this program.

    Returns its exit status, and an error message if that is not 0.
    """
    import trio

    try:
        process = await trio.run_process(command, stdin=None, check=False, env={**os.environ, **variables})
    except OSError as error:
        return COMMAND_NOT_RUN, f"{command[0]}: {error.strerror}"
    if process.returncode < 0:
        return 128 - process.returncode, f"signal {-process.returncode}"
    return process.returncode, f"exit status {process.returncode}" if process.returncode else ""


def _is_interrupt(error: BaseException) -> bool:
    """True for KeyboardInterrupt, also within the groups that Trio's nurseries raise."""
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(KeyboardInterrupt) is not None
    return isinstance(error, KeyboardInterrupt)


def read_input(read: Callable[[BinaryIO], bytes]) -> bytes:
    """Read from standard input. Raises click's UsageError if that fails."""
    if sys.stdin is None:
        raise click.UsageError("standard input is closed")
    try:
        return read(sys.stdin.buffer)
    except OSError as error:
        raise click.UsageError(f"standard input: {error.strerror}") from None
