"""Writes replies in the format selected by --write-out."""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

import click
lazy from google.protobuf.message import Message

from clientctl.cli.output.streams import write
from clientctl.cli.settings import Settings
lazy from clientctl.cli.output import replies
lazy from clientctl.cli.output.fields_format import field_lines
lazy from clientctl.cli.output.tables import columns

REPLY_FORMATS: Final = ("json", "fields", "protobuf")
"""The formats of a command that calls `write_reply` without a table."""
ALL_FORMATS: Final = (*REPLY_FORMATS, "table")
COLUMN_FORMATS: Final = ("json", "table")
"""The formats of a command that calls `write_columns`."""
ROW_FORMATS: Final = ("json", "fields", "table")
"""The formats of a command that calls `write_rows`."""


class UnsupportedFormat(click.UsageError):
    """The command does not support this output format."""

    def __init__(self, write_out: str) -> None:
        context = click.get_current_context()
        name = context.command_path.partition(" ")[2]
        super().__init__(f"{write_out} is not an output format of {name}", context)
        self.write_out = write_out


def write_reply(
    settings: Settings,
    reply: Message,
    simple: Callable[[], bytes],
    *,
    json: Callable[[], Any] | None = None,
    table: Callable[[], bytes] | None = None,
    lease_ids: Collection[str] = ("lease",),
) -> None:
    """Write a server's reply.

    `json` returns the value to print as JSON; the default is the reply itself. A command that passes no
    `table` must not list that format. `lease_ids` names the JSON members that hold lease ids, which --hex
    shows in hexadecimal.
    """
    match settings.write_out:
        case "json":
            value = replies.json_value(reply) if json is None else json()
            write(replies.json_line(replies.with_hex_ids(value, lease_ids) if settings.hex_leases else value))
        case "fields":
            write(field_lines(reply))
        case "protobuf":
            write(reply.SerializeToString())
        case "table":
            assert table is not None, "the format is refused before the call"
            write(table())
        case _:
            write(simple())


def write_columns(
    settings: Settings,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    text_from: int,
    json: Callable[[], Any],
) -> None:
    """Write tabular data as JSON, as a table, or in the simple format as plain `columns`."""
    match settings.write_out:
        case "json":
            write(replies.json_line(json()))
        case "table":
            write(replies.table(headings, rows))
        case _:
            write(columns(headings, rows, text_from=text_from).encode())


def write_rows(
    settings: Settings,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    json: Callable[[], Any],
    fields: Callable[[], bytes],
) -> None:
    """Write tabular data, as comma-separated lines in the simple format."""
    match settings.write_out:
        case "json":
            write(replies.json_line(json()))
        case "fields":
            write(fields())
        case "table":
            write(replies.table(headings, rows))
        case _:
            write(replies.simple_lines(rows))
