"""The commands that show who and what uses the cluster: `top` and `du`."""

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final

import click
lazy import trio

from clientctl.cli.command import subcommand, until_signal, with_client
from clientctl.cli.diagnosis.endpoint import CLUSTER, servers
from clientctl.cli.output.formats import COLUMN_FORMATS
from clientctl.cli.output.streams import DONE, say, write
from clientctl.cli.output.tables import columns, printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.tools.failures import reason_of
from raftd.shared.settings.units import format_size
lazy from clientctl.cli.output.replies import json_line
lazy from clientctl.client import Client
lazy from clientctl.errors import KeyValueError
lazy from raftd.shared.pb.usage_pb2 import ClientUsage, PrefixUsage, TopResponse

REFRESH_S: Final = 2.0
_BAR_STEPS: Final = 1000
_MEASURES: Final = ("calls", "bytes", "watches", "connections", "refusals")
_REDRAW: Final = "\x1b[H\x1b[2J"
_CLIENT_HEADINGS: Final = ("CALLS/S", "IN/S", "OUT/S", "IN FLIGHT", "WATCHES", "CONNS", "REFUSED/S", "CLIENT")
_PREFIX_HEADINGS: Final = ("CALLS/S", "BYTES/S", "WATCHES", "REFUSED/S", "PREFIX", "MOSTLY BY")

_Answers = dict[str, "TopResponse | str"]
"""Each endpoint's response, or why it has given none."""


@subcommand(root, "top", formats=COLUMN_FORMATS)
@CLUSTER
@click.option(
    "--sort",
    type=click.Choice(_MEASURES),
    help="Sort by this metric. By default, rows are sorted by their largest share of any metric.",
)
@click.option("--limit", type=click.IntRange(1, 200), default=10, show_default=True, help="Rows per table.")
@click.option("--once", is_flag=True, help="Print once, even on a terminal.")
def _top(settings: Settings, cluster: bool, sort: str | None, limit: int, once: bool) -> int:
    """On a terminal the tables are refreshed until Ctrl-C. Rates cover the last 5 to 10 s. A node also shows
    the clients of all proxies. Requires the root role and an admin certificate.
    """
    is_live = not once and settings.write_out != "json" and sys.stdout is not None and sys.stdout.isatty()

    async def show(client: Client) -> int:
        endpoints = await servers(client, settings, cluster=cluster)
        answers = await _ask_all(client, endpoints, limit, must_succeed=True)
        while is_live:
            _redraw(_format_tables(answers, sort, limit))
            await trio.sleep(REFRESH_S)
            answers = await _ask_all(client, endpoints, limit, must_succeed=False)
        failures = {endpoint: answer for endpoint, answer in answers.items() if isinstance(answer, str)}
        for endpoint, reason in failures.items():
            say(f"Failed to get the usage of endpoint {endpoint} ({reason})")
            del answers[endpoint]
        write(
            _top_json(answers, sort)
            if settings.write_out == "json"
            else _format_tables(answers, sort, limit).encode()
        )
        return settings.not_done if failures else DONE

    return with_client(settings, lambda client: until_signal(lambda: show(client))) or DONE


async def _ask_all(client: Client, endpoints: Sequence[str], rows: int, *, must_succeed: bool) -> _Answers:
    """Ask all endpoints concurrently. With `must_succeed`, raise an error if none answers."""
    answers: _Answers = dict.fromkeys(endpoints, "")
    failures: list[KeyValueError] = []

    async def ask(endpoint: str) -> None:
        try:
            answers[endpoint] = await client.top(endpoint, rows=rows)
        except KeyValueError as error:
            answers[endpoint] = reason_of(error)
            failures.append(error)

    async with trio.open_nursery() as nursery:
        for endpoint in answers:
            nursery.start_soon(ask, endpoint)
    if must_succeed and failures and len(failures) == len(answers):
        raise failures[0]
    return answers


def _measures(row: ClientUsage | PrefixUsage) -> dict[str, float]:
    size_fields = ("bytes_per_second", "received_bytes_per_second", "sent_bytes_per_second")
    return {
        "calls": row.calls_per_second,
        "bytes": sum(getattr(row, field, 0) for field in size_fields),
        "watches": row.watches,
        "connections": getattr(row, "connections", 0),
        "refusals": row.refusals_per_second,
    }


def _ranked(rows: Sequence[Any], sort: str | None) -> list[Any]:
    """Sort rows by the measure `sort`. Without one, sort each row by the measure in which it comes closest to
    the maximum, so that the top row of every measure is near the top."""
    measures_by_row = [_measures(row) for row in rows]
    highest = {
        name: max((measures[name] for measures in measures_by_row), default=0) or 1 for name in _MEASURES
    }

    def rank(index: int) -> list[float]:
        shares = [measures_by_row[index][name] / highest[name] for name in ((sort,) if sort else _MEASURES)]
        return [max(shares), measures_by_row[index]["calls"]]

    return [rows[index] for index in sorted(range(len(rows)), key=rank, reverse=True)]


def _format_tables(answers: _Answers, sort: str | None, limit: int) -> str:
    parts = []
    for endpoint, answer in answers.items():
        if isinstance(answer, str):
            parts.append(f"{endpoint}: {printable(answer.encode())}\n")
            continue
        clients = [_client_row(row) for row in _ranked(answer.clients, sort)[:limit]]
        prefixes = [_prefix_row(row) for row in _ranked(answer.prefixes, sort)[:limit]]
        parts += [
            f"{endpoint}, the last {answer.seconds:.0f} s\n",
            columns(_CLIENT_HEADINGS, clients, text_from=7),
            columns(_PREFIX_HEADINGS, prefixes, text_from=4),
        ]
    return "\n".join(parts)


def _client_row(client: ClientUsage) -> list[str]:
    name = client.name
    if client.address and not name.endswith(client.address):
        name += f" at {client.address}"
    if client.via:
        name += f" via {', '.join(client.via)}"
    sizes = (
        format_size(round(client.received_bytes_per_second)),
        format_size(round(client.sent_bytes_per_second)),
    )
    counts = [f"{count:,}" for count in (client.in_flight, client.watches, client.connections)]
    return [
        _format_rate(client.calls_per_second),
        *sizes,
        *counts,
        _format_rate(client.refusals_per_second),
        printable(name.encode()),
    ]


def _prefix_row(usage: PrefixUsage) -> list[str]:
    figures = (
        _format_rate(usage.calls_per_second),
        format_size(round(usage.bytes_per_second)),
        f"{usage.watches:,}",
    )
    return [
        *figures,
        _format_rate(usage.refusals_per_second),
        printable(usage.prefix),
        printable(usage.client.encode()),
    ]


def _format_rate(per_second: float) -> str:
    return f"{per_second:.1f}" if 0 < per_second < 10 else f"{per_second:,.0f}"


def _redraw(text: str) -> None:
    """Replace the screen's content with as much of `text` as fits."""
    width, height = shutil.get_terminal_size()
    lines = [line[:width] for line in text.splitlines()[: max(height - 1, 1)]]
    write((_REDRAW + "\n".join(lines) + "\n").encode())


def _top_json(answers: _Answers, sort: str | None) -> bytes:

    def fields(row: Any) -> dict[str, Any]:
        return {field.name: _json_value(getattr(row, field.name)) for field in row.DESCRIPTOR.fields}

    return json_line(
        [
            {
                "endpoint": endpoint,
                "seconds": round(answer.seconds, 1),
                "clients": [fields(row) for row in _ranked(answer.clients, sort)],
                "prefixes": [fields(row) for row in _ranked(answer.prefixes, sort)],
            }
            for endpoint, answer in answers.items()
            if not isinstance(answer, str)
        ]
    )


def _json_value(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, float):
        return round(value, 2)
    return value if isinstance(value, int | str) else list(value)


@subcommand(root, "du", formats=COLUMN_FORMATS)
@click.argument("prefix", default="")
@click.option(
    "--depth",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    help="Number of prefix levels to show.",
)
@click.option(
    "--separator", default="/", show_default=True, help="The separator between the levels of a key."
)
@click.option(
    "--limit",
    type=click.IntRange(0),
    default=50,
    show_default=True,
    help="Number of rows to show; 0 shows all.",
)
def _du(settings: Settings, prefix: str, depth: int, separator: str, limit: int) -> int:
    """History is what a compaction would free: old versions, and deleted keys. The row named PREFIX counts
    the keys directly under it. Requires permission to read all keys that start with PREFIX.
    """
    if not separator:
        raise click.UsageError("--separator is empty; give the text that ends a folder's name, such as /")
    hides_progress = sys.stderr is None or not sys.stderr.isatty()
    bar = click.progressbar(length=_BAR_STEPS, label="Measuring", file=sys.stderr)

    def measure(progress: Callable[[float], None]) -> Any:
        arguments: dict[str, Any] = {
            "separator": os.fsencode(separator),
            "depth": depth,
            "progress": progress,
        }
        return with_client(settings, lambda client: client.sizes(os.fsencode(prefix), **arguments))

    if hides_progress:
        folders = measure(lambda done: None)
    else:
        with bar:
            folders = measure(lambda done: bar.update(max(0, round(done * _BAR_STEPS) - bar.pos)))
    if settings.write_out == "json":
        write(
            json_line(
                [{name: _json_value(value) for name, value in folder._asdict().items()} for folder in folders]
            )
        )
        return DONE

    def row(group: Sequence[Any], name: str) -> list[str]:
        keys = sum(folder.keys for folder in group)
        live_bytes = sum(folder.live_bytes for folder in group)
        history_bytes = sum(folder.history_bytes for folder in group)
        return [f"{keys:,}", format_size(live_bytes), format_size(history_bytes), name]

    def title_of(name: bytes) -> str:
        if name == os.fsencode(prefix):
            return f"{printable(name)} (in no subfolder)".lstrip()
        return printable(name)

    shown_count = limit or len(folders)
    rest = folders[shown_count:]
    rows = [row([folder], title_of(folder.name)) for folder in folders[:shown_count]]
    if rest:
        rows.append(row(rest, f"({len(rest):,} more folders)"))
    write(
        columns(("KEYS", "LIVE", "HISTORY", "FOLDER"), [*rows, row(folders, "(total)")], text_from=3).encode()
    )
    return DONE
