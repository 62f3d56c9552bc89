"""The `history` command."""

import time
from typing import Any
lazy from base64 import b64encode

import click

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import FROM_KEY, PREFIX, WholeNumber, check_range, combined, parse_bytes
from clientctl.cli.output.formats import COLUMN_FORMATS
from clientctl.cli.output.ranges import show_as
from clientctl.cli.output.streams import DONE, say, write
from clientctl.cli.output.tables import printable, table, utc_time
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import HISTORY_CHANGES
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.history import Change, History, history
lazy from clientctl.tools.members.cluster_status import revision_times

_RANGE = combined(
    click.argument("key", callback=parse_bytes),
    click.argument("range_end", required=False, callback=parse_bytes),
    PREFIX,
    FROM_KEY,
)


@subcommand(root, "history", formats=COLUMN_FORMATS)
@_RANGE
@click.option(
    "--limit",
    type=WholeNumber(1, bits=32),
    default=HISTORY_CHANGES,
    help=f"Show only this many of the most recent changes; default {HISTORY_CHANGES}.",
)
def _history(
    settings: Settings, key: bytes, range_end: bytes | None, prefix: bool, from_key: bool, limit: int
) -> int:
    """The range is from KEY up to but excluding RANGE_END. Compacted changes are not available. The time of a
    change is remembered for at least a day, provided that a node has been running ever since. Times are shown
    for at most the newest 1,000 revisions in the output.

    Exits with 1 if there are no changes.
    """
    check_range(range_end, prefix, from_key)
    keys = key_range(key, range_end, prefix=prefix, from_key=from_key)

    async def read(client: Client) -> tuple[History, dict[int, int]]:
        # Ask for one more, to learn whether there are further changes.
        key_history = await history(client, *keys, limit=limit + 1, timeout=settings.timeout)
        newest_first = sorted({change.revision for change in key_history.changes}, reverse=True)
        return key_history, await revision_times(client, newest_first) if newest_first else {}

    key_history, times_s = with_client(settings, read)
    _show_history(settings, key_history, times_s, limit)
    return DONE if key_history.changes else settings.negative


def _show_history(settings: Settings, key_history: History, times_s: dict[int, int], limit: int) -> None:
    newest_first = list(reversed(key_history.changes))[:limit]
    has_more = len(key_history.changes) > limit
    if settings.write_out == "json":
        changes = [_as_json(change, times_s.get(change.revision)) for change in newest_first]
        changes = replies.with_hex_ids(changes, ["lease"]) if settings.hex_leases else changes
        shown = {"revision": key_history.revision, "oldest": key_history.oldest_revision, "changes": changes}
        write(replies.json_line(shown | {"more": True} if has_more else shown))
        return
    show = show_as(hex=settings.hex)
    rows = [
        (
            *(str(change.revision), "delete" if change.value is None else "put"),
            *(printable(show(change.key)), printable(show(change.value or b""))),
            utc_time(times_s.get(change.revision)),
        )
        for change in newest_first
    ]
    if settings.write_out == "table":
        write(table(("REVISION", "CHANGE", "KEY", "VALUE", "TIME"), rows))
    else:
        write("".join("\t".join(row) + "\n" for row in rows).encode("utf-8", "surrogateescape"))
    if has_more:
        say(f"these are the newest {limit:,} changes; for earlier ones, give a larger --limit")
    elif key_history.oldest_revision > 1:
        say(f"compacted before revision {key_history.oldest_revision}")


def _as_json(change: Change, time_s: int | None) -> dict[str, Any]:
    """Convert a change to JSON, with bytes in base64 as in etcdctl."""
    shown = {"revision": change.revision, "key": b64encode(change.key).decode()}
    if time_s:
        shown["time"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_s))
    if change.value is None:
        return {**shown, "deleted": True}
    value = b64encode(change.value).decode()
    return {**shown, "value": value, "version": change.version, "lease": change.lease}
