"""The `locks` command. It finds the keys of etcd's lock recipe, whichever client has written them."""

from datetime import UTC, datetime
from typing import Any, Final
lazy from base64 import b64encode

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import parse_bytes
from clientctl.cli.output.formats import COLUMN_FORMATS, write_columns
from clientctl.cli.output.streams import DONE
from clientctl.cli.output.tables import iso_time, printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.client import Client
lazy from clientctl.recipes.lock_listing import HeldLock, HoldingKey, find_locks
lazy from clientctl.tools.members.cluster_status import revision_times

SHOWN_VALUE_BYTES: Final = 80


@subcommand(root, "locks", formats=COLUMN_FORMATS)
@click.argument("prefix", required=False, default="", callback=parse_bytes)
def _locks(settings: Settings, prefix: bytes) -> int:
    """Only names that start with PREFIX are shown; without it, all keys are searched. There is one line for
    each holder. For an election, the holder is the leader's value. To release a lock by force, delete its
    KEY.

    SINCE is when the holder got its turn. It is "?" if no node remembers that, and the holder's key does not
    say.
    """

    async def read(client: Client) -> tuple[list[HeldLock], dict[int, int]]:
        locks = await find_locks(client, prefix, settings.timeout)
        holders = [holder for lock in locks for holder in lock.holders]
        revisions = sorted({holder.since_revision for holder in holders} - {0}, reverse=True)
        return locks, await revision_times(client, revisions) if revisions else {}

    locks, times_s = with_client(settings, read)
    rows = [
        [
            *(str(lock.waiters), printable(lock.name), lock.kind),
            *(iso_time(_since(holder, times_s)) or "?", _name_of(holder) or "?", printable(holder.key)),
        ]
        for lock in locks
        for holder in lock.holders
    ]
    headings = ("WAITERS", "NAME", "KIND", "SINCE", "HOLDER", "KEY")
    write_columns(
        settings,
        headings,
        rows,
        text_from=1,
        json=lambda: {"locks": [_as_json(lock, times_s) for lock in locks]},
    )
    return DONE


def _since(holder: HoldingKey, times_s: dict[int, int]) -> datetime | None:
    if time_s := times_s.get(holder.since_revision):
        return datetime.fromtimestamp(time_s, UTC)
    # The holder's key records when its process asked for the lock. That is when it got the lock only if it
    # did not have to wait.
    return holder.process.since if holder.process and not holder.has_waited else None


def _name_of(holder: HoldingKey) -> str:
    return printable(
        str(holder.process).encode(errors="replace") if holder.process else holder.value[:SHOWN_VALUE_BYTES]
    )


def _as_json(lock: HeldLock, times_s: dict[int, int]) -> dict[str, Any]:
    holders = [
        {
            "key": b64encode(holder.key).decode(),
            "value": b64encode(holder.value).decode(),
            "holder": _name_of(holder),
            "since": iso_time(_since(holder, times_s)),
        }
        for holder in lock.holders
    ]
    return {
        "name": b64encode(lock.name).decode(),
        "kind": lock.kind,
        "holders": holders,
        "waiters": lock.waiters,
    }
