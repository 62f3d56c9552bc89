"""The `history` and `undelete` commands."""

import math
import sys
from typing import TYPE_CHECKING, Any

import click

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.admin import backup
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import FROM_KEY, INT64, PREFIX, check_range, combined, parse_bytes
from clientctl.cli.output.formats import refuse_formats
from clientctl.cli.output.ranges import show_as
from clientctl.cli.output.streams import DONE, say, say_error, write
from clientctl.cli.output.tables import printable, table
from clientctl.cli.settings import Settings
from clientctl.config import HISTORY_CHANGES

if TYPE_CHECKING:
    from clientctl.client import Client
    from clientctl.history import Change, Differences, History

_RANGE = combined(
    click.argument("key", callback=parse_bytes),
    click.argument("range_end", required=False, callback=parse_bytes),
    PREFIX,
    FROM_KEY,
)


def add_commands(group: click.Group) -> None:
    """Add `history` and `undelete` to the root command."""
    limit = click.option(
        "--limit",
        type=click.IntRange(1, (1 << 31) - 1),
        default=HISTORY_CHANGES,
        help=f"Show at most this many changes, the newest ones; default {HISTORY_CHANGES}.",
    )
    subcommand(group, "history")(_RANGE(limit(_history)))
    flags = combined(
        click.option(
            "--rev",
            type=INT64,
            default=0,
            help="Restore from this revision; by default, from just before the last deletion.",
        ),
        click.option(
            "--exactly",
            is_flag=True,
            help="Restore the exact state: also revert changed values and delete newer keys.",
        ),
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--from", "url", metavar="URL", help="Read the past from this backup, not the cluster."),
        backup.TO,
        backup.TIMELINE,
        backup.S3_ENDPOINT,
    )
    subcommand(group, "undelete")(_RANGE(flags(_undelete)))


def _history(
    settings: Settings, key: bytes, range_end: bytes | None, prefix: bool, from_key: bool, limit: int
) -> int:
    """Show the changes to KEY, or to a range of keys, newest first.

    The range is from KEY up to but excluding RANGE_END. Compacted changes are not available.

    Exits with 1 if there are no changes.
    """
    from clientctl.history import history

    refuse_formats(settings, "fields", "protobuf")
    check_range(range_end, prefix, from_key)
    keys = key_range(key, range_end, prefix=prefix, from_key=from_key)
    found = with_client(
        settings, lambda client: history(client, *keys, limit=limit, timeout=settings.timeout)
    )
    _show_history(settings, found)
    return DONE if found.changes else settings.negative


def _show_history(settings: Settings, found: "History") -> None:
    from clientctl.cli.output import replies

    newest_first = list(reversed(found.changes))
    if settings.write_out == "json":
        changes = [_as_json(change) for change in newest_first]
        write(
            replies.json_line(
                {"revision": found.revision, "oldest": found.oldest_revision, "changes": changes}
            )
        )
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
    if found.oldest_revision > 1:
        say(f"compacted before revision {found.oldest_revision}")


def _as_json(change: "Change") -> dict[str, Any]:
    """Convert a change to JSON, with bytes in base64 as in etcdctl."""
    from base64 import b64encode

    shown = {"revision": change.revision, "key": b64encode(change.key).decode()}
    if change.value is None:
        return {**shown, "deleted": True}
    value = b64encode(change.value).decode()
    return {**shown, "value": value, "version": change.version, "lease": change.lease}


def _undelete(
    settings: Settings,
    key: bytes,
    range_end: bytes | None,
    prefix: bool,
    from_key: bool,
    rev: int,
    exactly: bool,
    yes: bool,
    url: str | None,
    **in_backup: Any,
) -> int:
    """Restore a deleted KEY, or the deleted keys of a range, in one transaction.

    The range is from KEY up to but excluding RANGE_END. The planned changes are shown first. Existing keys
    are left alone unless --exactly is given. Leases are not restored.

    Exits with 1 if there is nothing to restore.
    """
    refuse_formats(settings, "json", "fields", "protobuf", "table")
    check_range(range_end, prefix, from_key)
    keys = key_range(key, range_end, prefix=prefix, from_key=from_key)

    async def find_changes(client: "Client") -> "Differences | None":
        from clientctl.history import differences, history

        revision = rev
        if not revision:
            found = await history(client, *keys, limit=1, deletions_only=True, timeout=settings.timeout)
            revision = found.newest_deletion - 1
        if revision < 1:
            return None
        changed = await differences(client, *keys, revision=revision, timeout=settings.timeout)
        return changed if exactly else changed.deleted()

    if url is not None:
        found = _find_in_backup(settings, keys, rev, exactly, url, **in_backup)
    elif any(value is not None for value in in_backup.values()):
        raise click.UsageError("--to, --timeline and --s3-endpoint need --from URL")
    else:
        found = with_client(settings, find_changes)
    if found is None:
        say_error("nothing was deleted, within the retained history")
        return settings.negative
    if not found.keys:
        at = found.past_revision
        say_error(f"there is nothing to bring back from revision {at}; --rev names an earlier one")
        return settings.negative
    return _revert(settings, found, yes)


def _find_in_backup(
    settings: Settings,
    keys: tuple[bytes, bytes],
    rev: int,
    exactly: bool,
    url: str,
    to: int | None,
    timeline: int | None,
    s3_endpoint: str | None,
) -> "Differences | None":
    from clientctl.tools.backup import undelete
    from clientctl.tools.backup.catalog import Timeline
    from clientctl.tools.backup.choice import choose_timeline, require_backup
    from clientctl.tools.backup.moments import Moment

    if rev and to is not None:
        raise click.UsageError("--to and --rev exclude each other")
    with backup.opened(url, s3_endpoint) as repository:
        timelines = repository.timelines()
        require_backup(timelines)
        if timeline is None:
            own = with_client(settings, lambda it: undelete.history_of(it, repository, timelines))
            history = undelete.choose_own(own, rev or None, to)
        else:
            history = [(choose_timeline(timelines, timeline, rev or None, to), math.inf)]

        def compare(source: Timeline, moment: Moment) -> "Differences":
            return with_client(
                settings, lambda it: undelete.differences(it, repository, source, keys, moment)
            )

        if rev or to is not None:
            chosen, shared = history[0]
            found = compare(chosen, undelete.find_shared_moment(repository, chosen, shared, rev or None, to))
            if to is not None:
                backup.warn_of_gap(chosen, found.past_revision, to)
        elif deleted := undelete.find_deleted(repository, history, keys, compare):
            found = deleted
        else:
            return None
    return found if exactly else found.deleted()


def _revert(settings: Settings, found: "Differences", yes: bool) -> int:
    show = show_as(hex=settings.hex)
    for each in found.keys:
        write(b"%s %s\n" % (b"delete" if each.past is None else b"put", printable(show(each.key)).encode()))
    if not yes and not _is_confirmed(found):
        return settings.negative

    async def revert(client: "Client") -> bool:
        from clientctl.history import take_back

        return await take_back(client, found)

    if not with_client(settings, revert, writes=True):
        say_error("nothing was changed: one of these keys was written meanwhile; try again")
        return settings.not_done
    is_one = len(found.keys) == 1
    summary = "1 key is as it was" if is_one else f"{len(found.keys)} keys are as they were"
    say(f"{summary} at revision {found.past_revision}")
    return DONE


def _is_confirmed(found: "Differences") -> bool:
    """Ask for confirmation. Raises click's UsageError if there is no terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError("there is no terminal to ask: give --yes to do this")
    these = "this key what it was" if len(found.keys) == 1 else f"these {len(found.keys)} keys what they were"
    question = f"Make {these} at revision {found.past_revision}?"
    return click.confirm(question, err=True)
