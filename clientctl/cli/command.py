"""Helpers shared by all commands: global flags, the client, standard input, and signals.

Trio, gRPC and protobuf are imported only when a command runs, so that `--help` and usage errors are instant.
"""

import functools
import os
import stat
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from clientctl.cli.fast_start.unanswered import Unanswered
from clientctl.cli.global_flags import global_options, settings_of
from clientctl.cli.output.streams import DONE, Interrupted, drain, is_interrupt, spooled
from clientctl.cli.parsing import Command, CommandGroup
from clientctl.cli.settings import Settings
from raftd.shared.systems import IS_WINDOWS, refuse_on_windows

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from clientctl.cli.connecting import CommandClient
    from clientctl.client import Client
    from raftd.shared.session.kinds import Kind

_Value = TypeVar("_Value")
_Reply = TypeVar("_Reply", bound="Message")
_Handler = Callable[..., int]

_OUTPUT_CHECK_S: Final = 0.1
_UNSET: Final = (0, "0", "")
_NOT_ON_WINDOWS: Final = ("backup", "certs", "deliver", "restore", "setup", "snapshot restore", "teardown")
"""These commands and groups depend on the permissions, file locks or directory syncs of Unix."""


def subcommand(group: click.Group, name: str, **arguments: Any) -> Callable[[_Handler], click.Command]:
    """Return a decorator that registers a function `(settings, **parameters) -> exit status` as a command of
    `group`.

    The command also accepts the global flags.
    """

    def decorate(function: _Handler) -> click.Command:
        @functools.wraps(function)
        def run(**parameters: Any) -> int:
            context = click.get_current_context()
            if context.command_path.partition(" ")[2].startswith(_NOT_ON_WINDOWS):
                refuse_on_windows("this command", click.UsageError)
            return function(settings_of(context), **parameters)

        epilog = "The flags of `clientctl --help` are accepted here as well."
        kind = {"cls": Command, **arguments}
        command: click.Command = group.command(name, epilog=epilog, **kind)(global_options()(run))
        for option in command.params:
            if isinstance(option, click.Option) and _has_notable_default(option):
                option.show_default = True
        return command

    return decorate


def _has_notable_default(option: click.Option) -> bool:
    """False for a default that only means that the flag is not given, or that the help names already."""
    if option.is_flag or "default" in (option.help or ""):
        return False
    return isinstance(option.default, str | int | float) and option.default not in _UNSET


def subgroup(name: str, about: str) -> click.Group:
    """Return a command group, such as `lease`. It accepts the global flags, so that they may appear
    anywhere."""
    epilog = "The flags of `clientctl --help` are accepted here as well."
    return global_options()(CommandGroup(name, help=about, epilog=epilog, no_args_is_help=False))


@spooled()
def with_client(
    settings: Settings,
    operate: "Callable[[CommandClient], Awaitable[_Value]]",
    *,
    writes: bool = False,
    waits: bool = False,
) -> _Value:
    """Run `operate` with a client in a new Trio event loop, and return its result. If it `waits` for the
    cluster itself, it also runs when no server answers the sign-in; its calls then sign in.

    If the fast start got no answer, the client resumes the session of its write, or else tries the first
    endpoint last. Raises `Interrupted`, or click's UsageError if the settings conflict.
    """
    import trio

    from clientctl.cli.connecting import CommandClient
    from clientctl.errors import InvalidRequest, NotDone
    from raftd.shared.errors import PERMISSION_DENIED_ERROR, root_cause

    session = click.get_current_context().find_root().obj
    if session == 0:  # a server that greets, but leaves the sign-in unanswered, would win the race again
        settings = settings._replace(endpoints=(*settings.endpoints[1:], settings.endpoints[0]))
    client = CommandClient(settings)
    if session:
        client.continue_session(session)

    async def run() -> _Value:
        async with client:
            try:
                await client.sign_in()
            except NotDone as error:
                if not waits or isinstance(error, InvalidRequest):
                    raise
            try:
                return await operate(client)
            except NotDone as error:
                # A refused watch has etcd's text, but not its code.
                is_denied = root_cause(error.as_status()).text == PERMISSION_DENIED_ERROR.text
                if is_denied and not settings.as_etcdctl:
                    from clientctl.cli.own_permissions import explain_denial

                    await explain_denial(error, client, settings)
                raise

    try:
        # Otherwise KeyboardInterrupt could arrive between opening a connection and entering the block that
        # closes it.
        return trio.run(run, restrict_keyboard_interrupt_to_checkpoints=True)
    except BaseException as error:
        if not is_interrupt(error):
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
    """Execute one write and return its reply, trying the fast start first. `reply` is an empty message of the
    expected type.

    `operate` is the fallback: it performs the same write with a full client. Raises the same errors as
    `with_client`.
    """
    from clientctl.cli.fast_start.write import execute

    # The fast start soon gives up on a reply, and servers do not keep a large one for the retry.
    if not _returns_values(request):
        body = try_fast_start(lambda: execute(settings, kind, request.SerializeToString()))
        if body is not None:
            reply.ParseFromString(body)
            return reply
    return with_client(settings, operate, writes=True)


def _returns_values(request: "Message") -> bool:
    """True if the reply to a request may hold keys and values, and so be of any size."""
    from raftd.shared.pb.rpc_pb2 import RangeRequest, TxnRequest

    if isinstance(request, TxnRequest):
        operations = (*request.success, *request.failure)
        return any(_returns_values(part) for operation in operations for _, part in operation.ListFields())
    return isinstance(request, RangeRequest) or getattr(request, "prev_kv", False)


def try_fast_start(attempt: Callable[[], bytes | None]) -> bytes | None:
    """Return the serialized reply to `attempt`, or None if the caller must go on to `with_client`. Once an
    attempt has got no answer, no other is made."""
    root = click.get_current_context().find_root()
    try:
        return attempt() if root.obj is None else None
    except Unanswered as unanswered:
        root.obj = unanswered.session
        return None


async def until_signal(
    operate: "Callable[[], Awaitable[_Value]]", *, unless_ignored: bool = False
) -> "_Value | None":
    """Run `operate` and return its result. On SIGINT or SIGTERM, cancel it and return None. With
    `unless_ignored`, an ignored SIGINT stays so, for the commands that `operate` starts."""
    import signal

    import trio

    is_ignored = unless_ignored and signal.getsignal(signal.SIGINT) == signal.SIG_IGN
    with trio.open_signal_receiver(signal.SIGTERM, *(() if is_ignored else (signal.SIGINT,))) as signals:
        return await race(lambda: anext(signals), operate)


async def race(
    other: "Callable[[], Awaitable[object]]", operate: "Callable[[], Awaitable[_Value]]"
) -> "_Value | None":
    """Run `operate` and `other` concurrently, and return the result of `operate`. If `other` finishes first,
    cancel `operate` and return None.

    An exception from either is raised directly, not in an exception group.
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


async def until_stdout_closes(operate: "Callable[[], Awaitable[int]]") -> int:
    """Run `operate` and return its exit status, but cancel it if the reader of standard output closes the
    pipe.

    Otherwise `watch k | head -1` would run until the next event, as it does on Windows, which cannot wait
    for a pipe to close.
    """
    if sys.stdout is None or not stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
        return await operate()
    import trio

    async def wait_for_pipe_closed() -> None:
        while IS_WINDOWS:  # where a thread writes, and only that notices
            await trio.sleep(_OUTPUT_CHECK_S)
            drain(0)
        # The write end of a pipe becomes readable when the read end is closed.
        await trio.lowlevel.wait_readable(sys.stdout.fileno())

    status = await race(wait_for_pipe_closed, operate)
    return DONE if status is None else status
