"""The `history` command."""

from typing import Any
lazy from base64 import b64encode

import click

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import FROM_KEY, PREFIX, WholeNumber, check_range, combined, parse_bytes
from clientctl.cli.output.formats import refuse_formats
from clientctl.cli.output.ranges import show_as
from clientctl.cli.output.streams import DONE, say, write
from clientctl.cli.output.tables import printable, table
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import HISTORY_CHANGES
lazy from clientctl.cli.output import replies
lazy from clientctl.history import Change, History, history

_RANGE = combined(
    click.argument("key", callback=parse_bytes),
    click.argument("range_end", required=False, callback=parse_bytes),
    PREFIX,
    FROM_KEY,
)


@subcommand(root, "history")
@_RANGE
@click.option(
    "--limit",
    type=WholeNumber(1, bits=32),
    default=HISTORY_CHANGES,
    help=f"Show at most this many changes, the newest ones; default {HISTORY_CHANGES}.",
)
def _history(
    settings: Settings, key: bytes, range_end: bytes | None, prefix: bool, from_key: bool, limit: int
) -> int:
    """The range is from KEY up to but excluding RANGE_END. Compacted changes are not available.

    Exits with 1 if there are no changes.
    """
    refuse_formats(settings, "fields", "protobuf")
    check_range(range_end, prefix, from_key)
    keys = key_range(key, range_end, prefix=prefix, from_key=from_key)
    found = with_client(
        settings, lambda client: history(client, *keys, limit=limit + 1, timeout=settings.timeout)
    )
    _show_history(settings, found, limit)
    return DONE if found.changes else settings.negative


def _show_history(settings: Settings, found: History, limit: int) -> None:
    newest_first = list(reversed(found.changes))[:limit]
    has_more = len(found.changes) > limit
    if settings.write_out == "json":
        changes = [_as_json(change) for change in newest_first]
        shown = {"revision": found.revision, "oldest": found.oldest_revision, "changes": changes}
        write(replies.json_line(shown | {"more": True} if has_more else shown))
        return
    show = show_as(hex=settings.hex)
    rows = [
        (
            *(str(change.revision), "delete" if change.value is None else "put"),
            *(printable(show(change.key)), printable(show(change.value or b""))),
        )
        for change in newest_first
    ]
    if settings.write_out == "table":
        write(table(("REVISION", "CHANGE", "KEY", "VALUE"), rows))
    else:
        write("".join("\t".join(row).rstrip("\t") + "\n" for row in rows).encode("utf-8", "surrogateescape"))
    if has_more:
        say(f"these are the newest {limit:,} changes; for earlier ones, give a larger --limit")
    elif found.oldest_revision > 1:
        say(f"compacted before revision {found.oldest_revision}")


def _as_json(change: Change) -> dict[str, Any]:
    """Convert a change to JSON, with bytes in base64 as in etcdctl."""
    shown = {"revision": change.revision, "key": b64encode(change.key).decode()}
    if change.value is None:
        return {**shown, "deleted": True}
    value = b64encode(change.value).decode()
    return {**shown, "value": value, "version": change.version, "lease": change.lease}
