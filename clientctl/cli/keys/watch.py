"""The `watch` command."""

import os
import signal
from collections.abc import Sequence
from typing import Any

import click
lazy import trio

from clientctl.cli.command import subcommand, until_stdout_closes, with_client
from clientctl.cli.global_flags import typed_flags
from clientctl.cli.input_lines import InputLines
from clientctl.cli.limits import WATCH_LINE_BYTES_MAX
from clientctl.cli.options import FROM_KEY, INT64, PREFIX, check_range, combined, parse_bytes
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.quoting import quoted
from clientctl.cli.output.streams import (
    DONE,
    ETCDCTL_INTERRUPTED,
    ETCDCTL_INVALID_INPUT,
    NEGATIVE,
    NotShown,
    drain,
    say,
    say_error,
    write,
)
from clientctl.cli.parsing import Command
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.jobs.supervisor import Supervisor
lazy from clientctl.cli.keys.refresh import keep_refreshing
lazy from clientctl.cli.keys.txn_parser import SPACES, ScriptError, split_words
lazy from clientctl.cli.output import replies
lazy from clientctl.cli.output.ranges import json_header, json_pair
lazy from clientctl.client import Client
lazy from clientctl.errors import Compacted, KeyValueError, WatchCanceled
lazy from clientctl.requests import watch_request
lazy from clientctl.watch import Watch
lazy from raftd.shared.pb.kv_pb2 import Event
lazy from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

_COMMAND_META_KEY = "clientctl.command_of_watch"

_WATCH_PARAMETERS = combined(
    click.argument("key", required=False, callback=parse_bytes),
    click.argument("range_end", required=False, callback=parse_bytes),
    PREFIX,
    FROM_KEY,
    click.option("--rev", type=INT64, default=0, help="Start at this revision; 0 means the current one."),
    click.option("--prev-kv", is_flag=True, help="Show the previous key and value too."),
    click.option(
        "--progress-notify", is_flag=True, help="Show the server's revision periodically while idle."
    ),
)


class _WithCommand(Command):
    """A command that takes the arguments after "--" as a program to run."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            position = args.index("--")
            ctx.meta[_COMMAND_META_KEY] = tuple(args[position + 1 :])
            args = args[:position]
        return super().parse_args(ctx, args)


def _request_and_command(
    key: bytes | None,
    range_end: bytes | None,
    prefix: bool,
    from_key: bool,
    rev: int,
    prev_kv: bool,
    progress_notify: bool,
) -> tuple[WatchCreateRequest, Sequence[str]]:
    """Return the request for a watch, and the user's command for its events."""
    command = click.get_current_context().meta.get(_COMMAND_META_KEY, ())
    if key is None:
        key, range_end = _range_from_environment()
    check_range(range_end, prefix, from_key)
    request = watch_request(
        key,
        range_end,
        prefix=prefix,
        from_key=from_key,
        start_revision=rev,
        prev_kv=prev_kv,
        progress_notify=progress_notify,
    )
    return request, command


def _range_from_environment() -> tuple[bytes, bytes | None]:
    """Return key and range end from the environment. Raises click's UsageError if there is no key."""
    for prefix in ("CLIENTCTL", "ETCDCTL"):
        if (key := os.environ.get(f"{prefix}_WATCH_KEY")) is not None:
            return os.fsencode(key), os.fsencode(os.environ.get(f"{prefix}_WATCH_RANGE_END", "")) or None
    raise click.UsageError("watch needs a key or a prefix")


_WATCH_LINE = click.command("watch", cls=_WithCommand, add_help_option=False)(
    _WATCH_PARAMETERS(_request_and_command)
)


@subcommand(root, "watch", formats=REPLY_FORMATS, cls=_WithCommand)
@click.option("-i", "--interactive", is_flag=True, help="Read watches from standard input.")
@click.option(
    "--refresh",
    is_flag=True,
    help="Run the command at the start and after changes, instead of showing events.",
)
@_WATCH_PARAMETERS
def _watch(settings: Settings, interactive: bool, refresh: bool, **parameters: Any) -> int:
    """The range is from KEY up to but excluding RANGE_END. The watch runs until interrupted.

    A command after "--" is run for each event, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE,
    ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment; the revision is the event's. The watch resumes
    after a lost connection without missing an event.

    With --refresh, the command reads the keys itself, and gets only ETCD_WATCH_REVISION. A burst of changes
    becomes one run, runs never overlap, and a run that fails is repeated.

    With -i, each line of standard input starts a watch ("watch KEY --prefix") or requests "progress".
    """
    request, command = (None, ()) if interactive else _request_and_command(**parameters)
    if refresh:
        _check_refresh(request, command)
    jobs = Supervisor(as_etcdctl=settings.as_etcdctl)

    async def show(client: Client) -> int:
        if request is None:
            return await until_stdout_closes(lambda: _read_watches(settings, client, jobs))
        if refresh:
            await keep_refreshing(client, (request.key, request.range_end), command, jobs)
        async with client.watch_request(request) as watch:
            return await until_stdout_closes(lambda: _show_events(settings, watch, command, jobs))

    async def show_and_run(client: Client) -> int:
        status = await jobs.supervise(lambda: show(client))
        if jobs.stop_signal:  # the user's commands have ended, so let the signal take effect
            signal.raise_signal(jobs.stop_signal)
        return status or DONE

    try:
        return with_client(settings, show_and_run if command or interactive else show)
    except (Compacted, WatchCanceled) as error:
        if not settings.as_etcdctl:
            raise
        say(f"watch was canceled ({error.text})")
        say_error("watch is canceled by the server")
        return ETCDCTL_INTERRUPTED


def _check_refresh(request: WatchCreateRequest | None, command: Sequence[str]) -> None:
    if request is None or request.start_revision or request.prev_kv or request.progress_notify:
        raise click.UsageError("--refresh cannot be used with -i, --rev, --prev-kv or --progress-notify")
    if not command or not command[0]:
        raise click.UsageError("--refresh needs a command: watch KEY --refresh -- COMMAND")
    if typed_flags(click.get_current_context()).get("write_out", "simple") != "simple":
        raise click.UsageError("--write-out has no effect, because --refresh shows no events")


async def _show_events(settings: Settings, watch: Watch, command: Sequence[str], jobs: Supervisor) -> int:
    """Print events as they arrive. Returns an exit status only if the user's command fails."""
    while True:
        response = await watch.receive()
        if not response.events:
            write(b"progress notify: %d\n" % response.header.revision)
        _show_response(settings, response)
        if not command:
            continue
        for event in response.events:
            # etcdctl passes the header's revision. A script that resumed from that revision could skip
            # events, so clientctl passes the event's own.
            revision = response.header.revision if settings.as_etcdctl else event.kv.mod_revision
            if not await _run_for_event(jobs, command, revision, event):
                return NEGATIVE


def _show_response(settings: Settings, response: WatchResponse) -> None:
    response.ClearField("watch_id")  # etcdctl does not write it either
    if settings.write_out == "json":
        write(_format_json(response, settings.hex_leases))
    else:
        write_reply(settings, response, lambda: _format_simple(settings, response))


def _format_json(response: WatchResponse, hex_leases: bool) -> bytes:
    events = []
    for event in response.events:
        kind = f'"type":{event.type},' if event.type else ""
        previous = f',"prev_kv":{json_pair(event.prev_kv, hex_leases)}' if event.HasField("prev_kv") else ""
        events.append(f'{{{kind}"kv":{json_pair(event.kv, hex_leases)}{previous}}}')
    return (
        f'{{"Header":{json_header(response.header)},"Events":[{",".join(events)}],'
        f'"CompactRevision":{response.compact_revision},"Canceled":{str(response.canceled).lower()},'
        f'"Created":{str(response.created).lower()}}}\n'
    ).encode()


def _format_simple(settings: Settings, response: WatchResponse) -> bytes:
    show = replies.show_as(hex=settings.hex)
    lines = []
    for event in response.events:
        previous = replies.simple_pair(event.prev_kv, show) if event.HasField("prev_kv") else b""
        kind = b"DELETE\n" if event.type else b"PUT\n"
        lines += [kind, previous, replies.simple_pair(event.kv, show)]
    return b"".join(lines)


async def _run_for_event(jobs: Supervisor, command: Sequence[str], revision: int, event: Event) -> bool:
    """Run the user's command for one event. If it fails, print an error and return False."""
    await trio.to_thread.run_sync(drain, abandon_on_cancel=True)  # the command's output follows the event
    variables = {
        "ETCD_WATCH_REVISION": str(revision),
        "ETCD_WATCH_EVENT_TYPE": '"DELETE"' if event.type else '"PUT"',
        "ETCD_WATCH_KEY": quoted(event.kv.key),
        "ETCD_WATCH_VALUE": quoted(event.kv.value),
    }
    status, problem = await jobs.run(command, variables)
    if status:
        words = " ".join(quoted(os.fsencode(word)) for word in command)
        say(f"command [{words}] error ({problem})")
    return status == 0


async def _read_watches(settings: Settings, client: Client, jobs: Supervisor) -> int:
    """Start a watch for each input line, until the input ends."""
    # Python aborts at its exit if an abandoned thread still holds the lock of the input's buffer.
    lines = InputLines(WATCH_LINE_BYTES_MAX, reads_ahead=False)
    watches: list[Watch] = []
    failures: list[Exception] = []
    status = DONE

    async def show(watch: Watch, command: Sequence[str]) -> None:
        nonlocal status
        try:
            async with watch:
                status = await _show_events(settings, watch, command, jobs)
        except (KeyValueError, NotShown) as error:
            failures.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        while line := await trio.to_thread.run_sync(lines.read, abandon_on_cancel=True):
            text = line.strip(SPACES)
            if text == "progress":
                # One request is enough, because all watches get the response.
                if watches:
                    watches[0].request_progress()
            elif text and (parsed := _parse_line(text)) is not None:
                request, command = parsed
                watches.append(client.watch_request(request))
                nursery.start_soon(show, watches[-1], command)
        if settings.as_etcdctl:
            say_error("Error reading watch request line: EOF")
            status = ETCDCTL_INVALID_INPUT
        nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]
    return status


def _parse_line(text: str) -> tuple[WatchCreateRequest, Sequence[str]] | None:
    """Parse a line such as `watch KEY --prefix`. If it is malformed, print an error and return None."""
    try:
        name, *words = split_words(text)
        if name != "watch":
            say(f"Invalid command {text} (only support watch)")
            return None
        with _WATCH_LINE.make_context(name, words) as context:
            parsed: tuple[WatchCreateRequest, Sequence[str]] = _WATCH_LINE.invoke(context)
            return parsed
    except (click.UsageError, ScriptError) as error:
        reason = error.format_message() if isinstance(error, click.UsageError) else str(error)
        say(f"Invalid command {text} ({reason})")
        return None
