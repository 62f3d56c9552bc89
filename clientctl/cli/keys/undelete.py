"""The `undelete` command."""

import math
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Final

import click

from clientctl.cli.backup import backup
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import INT64, KEYS_TO_CHANGE, WholeNumber, keys_to_change
from clientctl.cli.output.ranges import show_as
from clientctl.cli.output.streams import DONE, say, say_error, write
from clientctl.cli.output.tables import printable, utc_time
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.client import Client
lazy from clientctl.tools.backup import undelete
lazy from clientctl.tools.backup.catalog import Timeline
lazy from clientctl.tools.backup.choice import choose_timeline, require_backup
lazy from clientctl.tools.backup.repository import Repository
lazy from clientctl.tools.backup.undelete import Past
lazy from clientctl.tools.members.cluster_status import revision_times
lazy from clientctl.undelete import Deletion, Parts, Scope, Selection, deletions, take_back_part

SHOWN_DELETIONS: Final = 20
_LEASED_HINT: Final = "keys that had a lease need --leased"


class _NoChoice(Exception):
    """There is no deletion to undo, or there are several. The text is a one-line message."""


@dataclass(frozen=True, slots=True)
class _Request:
    """What the flags ask for."""

    settings: Settings
    keys: tuple[bytes, bytes]
    deletion: int | None
    rev: int
    exactly: bool
    leased: bool

    def selection(self, past_revision: int, *, is_one_deletion: bool = False) -> Selection:
        if self.exactly:
            scope = Scope.EXACT
        elif is_one_deletion:
            scope = Scope.DELETION
        else:
            scope = Scope.MISSING
        return Selection(*self.keys, past_revision, scope, self.leased)


# A dataclass would import a lazy name that is the type of a field, even in quotes.
type _Selection = Selection
type _Past = Past


@dataclass(frozen=True, slots=True)
class _Plan:
    """The keys to revert. `past` has their values if these are from a backup."""

    selection: _Selection
    past: _Past | None = None

    def parts(self, client: Client, settings: Settings) -> Parts:
        past = None if self.past is None else self.past.pairs()
        return Parts(client, self.selection, past=past, timeout=settings.timeout)


@subcommand(root, "undelete")
@KEYS_TO_CHANGE
@click.option(
    "--deletion",
    type=WholeNumber(2),
    metavar="REVISION",
    help="Undo the deletion at this revision.",
)
@click.option("--rev", type=INT64, default=0, help="Restore all keys that existed at this revision.")
@click.option(
    "--exactly",
    is_flag=True,
    help="Restore the exact state: also revert changed values and delete newer keys.",
)
@click.option("--leased", is_flag=True, help="Include keys with a lease, and restore them without it.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--from",
    "url",
    metavar="URL",
    help="Read the old values from this backup instead of the cluster's history.",
)
@backup.TO
@backup.TIMELINE
@backup.S3_ENDPOINT
def _undelete(
    settings: Settings,
    key: bytes | None,
    range_end: bytes | None,
    prefix: bool,
    from_key: bool,
    is_range: bool,
    all_keys: bool,
    yes: bool,
    url: str | None,
    **flags: Any,
) -> int:
    """If there are several matching deletions, they are listed so that you can choose one with --deletion.
    The planned changes are shown first. Existing keys are left alone unless --exactly is given, and so are
    keys that had a lease, such as locks. More than 4,096 keys or 1 MiB are restored in several transactions;
    after an interruption, run the command again.

    Exits with 1 if there is nothing to restore, or if you must choose.
    """
    keys = keys_to_change(key, range_end, prefix, from_key, is_range, all_keys)
    backup_flags = {name: flags.pop(name) for name in ("to", "timeline", "s3_endpoint")}
    request = _Request(settings, keys, **flags)
    if url is None and any(value is not None for value in backup_flags.values()):
        raise click.UsageError("--to, --timeline and --s3-endpoint need --from URL")
    if request.rev and backup_flags["to"] is not None:
        raise click.UsageError("--to and --rev are mutually exclusive")
    if request.deletion and (request.rev or backup_flags["to"] is not None):
        raise click.UsageError("--deletion cannot be used with --rev or --to")
    with ExitStack() as stack:
        try:
            plan = (
                _plan_from_history(request)
                if url is None
                else _plan_from_backup(request, stack, url, **backup_flags)
            )
        except _NoChoice as reason:
            say_error(str(reason))
            return settings.negative
        return _carry_out(settings, plan, yes)


def _plan_from_history(request: _Request) -> _Plan:
    """Work out from the cluster's history which keys to restore. Raises _NoChoice."""

    async def choose(client: Client) -> tuple[int, list[int]]:
        timeout = request.settings.timeout
        all_deletions = await deletions(client, *request.keys, with_leased=request.leased, timeout=timeout)
        listed_revisions = [deletion.revision for deletion in _deletions_to_list(all_deletions)]
        _list_deletions(
            request.settings,
            all_deletions,
            await revision_times(client, listed_revisions) if listed_revisions else {},
        )
        return all_deletions[-1].revision if all_deletions else 0, _revisions_with_missing_keys(all_deletions)

    if request.rev:
        return _Plan(request.selection(request.rev))
    if not (revision := request.deletion):
        revision, open_revisions = with_client(request.settings, choose)
        _check_choice(request, revision, open_revisions)
    return _Plan(request.selection(revision - 1, is_one_deletion=True))


def _check_choice(request: _Request, newest: int, open_revisions: Sequence[int]) -> None:
    """Raise _NoChoice unless there is a newest deletion, and no other deletion has keys that are still
    missing. `open_revisions` are the deletions with missing keys. An older deletion is never chosen
    automatically, because repeating the command would then undo one deletion after another."""
    if not newest:
        hint = "" if request.leased else f"; {_LEASED_HINT}"
        raise _NoChoice(f"nothing was deleted within the retained history{hint}")
    others = [revision for revision in open_revisions if revision != newest]
    if not others:
        return
    if len(open_revisions) == 1 and others[0] < newest:
        raise _NoChoice(
            "the listed deletion is not the newest, so nothing was changed: undo it with "
            f"--deletion {others[0]}"
        )
    # --rev before the oldest deletion would miss the keys that were created after it.
    raise _NoChoice(
        "there are several deletions, so nothing was changed: undo one at a time, for example the last with "
        f"--deletion {max(open_revisions)}, or restore all keys that existed before the first with "
        f"--rev {min(others) - 1}"
    )


def _revisions_with_missing_keys(all_deletions: Sequence[Deletion]) -> list[int]:
    """Return the revisions of the deletions whose keys are still missing."""
    return [deletion.revision for deletion in all_deletions if deletion.missing]


def _deletions_to_list(all_deletions: Sequence[Deletion]) -> list[Deletion]:
    """Return the largest and the newest of the deletions whose keys are missing, oldest first."""
    missing = [deletion for deletion in all_deletions if deletion.missing]
    largest = sorted(missing, key=lambda deletion: deletion.missing)[-SHOWN_DELETIONS // 2 :]
    newest = [deletion for deletion in missing if deletion not in largest][-SHOWN_DELETIONS // 2 :]
    return sorted([*largest, *newest], key=lambda deletion: deletion.revision)


def _list_deletions(settings: Settings, all_deletions: Sequence[Deletion], times_s: dict[int, int]) -> None:
    show = show_as(hex=settings.hex)
    listed = _deletions_to_list(all_deletions)
    for deletion in listed:
        when = utc_time(times_s.get(deletion.revision))
        first = printable(show(deletion.first_key))
        what = first if deletion.count == 1 else f"{deletion.count} keys, including {first}"
        rest = "" if deletion.missing == deletion.count else f"; {deletion.missing} still missing"
        say(f"revision {deletion.revision}, {when}: deleted {what}{rest}")
    if unlisted_count := sum(bool(deletion.missing) for deletion in all_deletions) - len(listed):
        say(f"and {unlisted_count} older, smaller deletions, which `clientctl history` shows")


def _plan_from_backup(
    request: _Request,
    stack: ExitStack,
    url: str,
    to: int | None,
    timeline: int | None,
    s3_endpoint: str | None,
) -> _Plan:
    """Work out from a backup which keys to restore. Raises _NoChoice. The plan is valid until `stack` is
    closed."""
    rev = request.deletion - 1 if request.deletion else request.rev or None
    with backup.opened(url, s3_endpoint) as repository:
        timelines = repository.timelines()
        require_backup(timelines)
        if timeline is None:
            own_timelines = with_client(
                request.settings, lambda client: undelete.history_of(client, repository, timelines)
            )
            history = undelete.choose_own(own_timelines, rev, to)
        else:
            history = [(choose_timeline(timelines, timeline, rev, to), math.inf)]
        if rev is None and to is None:
            past = _find_deleted(request, repository, history)
        else:
            chosen_timeline, shared_revision = history[0]
            moment = undelete.find_shared_moment(repository, chosen_timeline, shared_revision, rev, to)
            past = undelete.read_past(repository, chosen_timeline, request.keys, moment)
            if to is not None:
                backup.warn_of_gap(chosen_timeline, moment.revision, to)
        stack.callback(past.close)
        if request.deletion and not request.exactly:
            recorded = undelete.recorded_deletions(repository, history, request.keys, with_leased=True)
            past.keep_only(recorded.log.keys_of(request.deletion))
    return _Plan(request.selection(past.revision), past)


def _find_deleted(request: _Request, repository: Repository, history: list[tuple[Timeline, float]]) -> Past:
    """Return the keys as they were before the only deletion that could be meant. Raises _NoChoice."""
    settings = request.settings

    def has_missing_keys(past: Past) -> bool:
        plan = _Plan(replace(request, exactly=False).selection(past.revision), past)

        async def look(client: Client) -> bool:
            return await anext(plan.parts(client, settings), None) is not None

        return with_client(settings, look)

    recorded = undelete.recorded_deletions(repository, history, request.keys, with_leased=request.leased)
    all_deletions = with_client(
        settings, lambda client: recorded.log.compare(client, *request.keys, settings.timeout)
    )
    past = undelete.find_deleted(repository, history, request.keys, recorded, has_missing_keys)
    _list_deletions(settings, all_deletions, recorded.times_s)
    if past is not None and past.revision >= recorded.log.newest:
        say(f"the backup contains keys at revision {past.revision} whose deletion it did not record")
    try:
        _check_choice(request, past.revision + 1 if past else 0, _revisions_with_missing_keys(all_deletions))
    except _NoChoice:
        if past is not None:
            past.close()
        raise
    assert past is not None
    return past


def _carry_out(settings: Settings, plan: _Plan, yes: bool) -> int:
    plan, total = with_client(settings, lambda client: _list_changes(client, settings, plan))
    past_revision = plan.selection.past_revision
    if not total:
        advice = "use --rev to choose another one"
        if plan.selection.scope is not Scope.EXACT:
            advice = f"to revert keys that have been overwritten since, add --exactly, or {advice}"
        say_error(f"there is nothing to restore from revision {past_revision}; {advice}")
        return settings.negative
    if not yes and not _is_confirmed(total, past_revision):
        return settings.negative
    skipped_count = with_client(settings, lambda client: _revert(client, settings, plan, total), writes=True)
    restored_count = total - skipped_count
    restored = "1 key to its" if restored_count == 1 else f"{restored_count} keys to their"
    say(f"restored {restored} state at revision {past_revision}")
    if skipped_count:
        say_error(
            f"{skipped_count} of the {total} keys were written in the meantime, and were left unchanged"
        )
    return settings.not_done if skipped_count else DONE


async def _list_changes(client: Client, settings: Settings, plan: _Plan) -> tuple[_Plan, int]:
    """Print the changes. Return a plan that makes exactly these, and their number."""
    show = show_as(hex=settings.hex)
    total = 0
    parts = plan.parts(client, settings)
    async for part in parts:
        total += len(part.keys)
        lines = (
            f"{'delete' if change.past is None else 'put'} {printable(show(change.key))}\n"
            for change in part.keys
        )
        write("".join(lines).encode())
    if parts.leased:
        say(f"leaving out {parts.leased}: {_LEASED_HINT}")
    return replace(plan, selection=replace(plan.selection, revision=parts.revision)), total


async def _revert(client: Client, settings: Settings, plan: _Plan, total: int) -> int:
    """Apply the plan. Return how many keys were skipped because they were written in the meantime."""
    processed_count = skipped_count = 0
    async for part in plan.parts(client, settings):
        skipped_count += await take_back_part(client, part)
        processed_count += len(part.keys)
        if processed_count < total:
            say(f"{processed_count} of {total} keys")
    return skipped_count


def _is_confirmed(total: int, revision: int) -> bool:
    """Ask for confirmation. Raises click's UsageError if there is no terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError("cannot ask for confirmation without a terminal: give --yes to proceed")
    these = "this key to its state" if total == 1 else f"these {total} keys to their state"
    return click.confirm(f"Restore {these} at revision {revision}?", err=True)
