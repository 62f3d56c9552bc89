"""The `queue` commands: status, list, retry and remove."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
lazy from base64 import b64encode
lazy from dataclasses import asdict

import click

from clientctl.arguments.flags_and_toml import is_text
from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.options import WholeNumber, parse_name
from clientctl.cli.output.formats import COLUMN_FORMATS, write_columns
from clientctl.cli.output.streams import DONE, say, say_error, write
from clientctl.cli.output.tables import iso_time, printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import JOBS_LISTED
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.job_queue import JobInfo, Queue
lazy from clientctl.recipes.queue.inspection import JobState
lazy from raftd.shared.settings.units import format_duration

SHOWN_VALUE_BYTES: Final = 40
SHOWN_ERROR_CHARACTERS: Final = 80
_HEADINGS: Final = ("ATTEMPTS", "ID", "STATE", "TIME", "HOLDER", "LAST ERROR", "VALUE")

GROUP = subgroup(root, "queue")
_NAME = click.argument("name", callback=parse_name)


def _parse_ids(context: click.Context, parameter: click.Parameter, ids: Sequence[str]) -> Sequence[str]:
    if not all(job_id and is_text(job_id) for job_id in ids):
        raise click.BadParameter("an ID is empty, or is not UTF-8 text", context, parameter)
    return list(dict.fromkeys(ids))


_IDS = click.argument("ids", metavar="ID…", nargs=-1, required=True, callback=_parse_ids)


@subcommand(GROUP, "status", formats=COLUMN_FORMATS)
@_NAME
def _status(settings: Settings, name: bytes) -> int:
    """Count the ready, delayed, running and failed jobs of the queue NAME.

    It also shows how long the oldest ready job has been waiting; in JSON, in seconds.
    """
    status = with_client(settings, lambda client: client.queue(name).status())
    age_s = status.oldest_ready_age
    counts = (str(count) for count in (status.ready, status.delayed, status.running, status.failed))
    row = [*counts, "-" if age_s is None else format_duration(round(age_s))]
    headings = ("READY", "DELAYED", "RUNNING", "FAILED", "OLDEST READY")
    write_columns(settings, headings, [row], text_from=len(headings), json=lambda: asdict(status))
    return DONE


@subcommand(GROUP, "list", formats=COLUMN_FORMATS)
@_NAME
@click.option(
    "--state",
    type=click.Choice(("ready", "delayed", "running", "failed")),
    help="Show only jobs in this state.",
)
@click.option(
    "--limit", type=WholeNumber(1, bits=32), default=JOBS_LISTED, help="Show at most this many jobs."
)
@click.option("--after", default="", metavar="POSITION", help="Continue a list after this position.")
def _list(settings: Settings, name: bytes, state: JobState | None, limit: int, after: str) -> int:
    """Show the jobs of the queue NAME.

    TIME is when a job entered its state or, for a delayed job, when it is due. Errors and values are
    shortened, except in JSON, which has the values in base64.
    """
    fetched_jobs = with_client(
        settings, lambda client: client.queue(name).jobs(state, limit=limit + 1, after=after)
    )
    jobs = fetched_jobs[:limit]
    has_more = len(fetched_jobs) > limit
    rows = [_row_of(job) for job in jobs]
    write_columns(
        settings,
        _HEADINGS,
        rows,
        text_from=1,
        json=lambda: {"jobs": list(map(_as_json, jobs)), "more": has_more},
    )
    if has_more and settings.write_out != "json":
        say(f"There are more jobs. For the next {limit:,}, add --after {jobs[-1].position}")
    return DONE


def _row_of(job: JobInfo) -> list[str]:
    error = job.error[:SHOWN_ERROR_CHARACTERS] + "…" * (len(job.error) > SHOWN_ERROR_CHARACTERS)
    job_id, holder, error = (printable(text.encode(errors="replace")) for text in (job.id, job.holder, error))
    value = printable(job.value[:SHOWN_VALUE_BYTES]) + "…" * (len(job.value) > SHOWN_VALUE_BYTES)
    return [
        str(job.attempts),
        job_id,
        job.state,
        iso_time(job.time) or "-",
        holder or "-",
        error or "-",
        value,
    ]


def _as_json(job: JobInfo) -> dict[str, Any]:
    return asdict(job) | {"time": iso_time(job.time), "value": b64encode(job.value).decode()}


@subcommand(GROUP, "retry", formats=("json",))
@_NAME
@_IDS
def _retry(settings: Settings, name: bytes, ids: Sequence[str]) -> int:
    """Return failed jobs to the end of the queue NAME, each with a fresh count of attempts.

    Exits with 1 if an ID is not that of a failed job.
    """
    return _change_each(settings, name, ids, Queue.retry, done="retried", missing="no failed job")


@subcommand(GROUP, "remove", formats=("json",))
@_NAME
@_IDS
def _remove(settings: Settings, name: bytes, ids: Sequence[str]) -> int:
    """Cancel jobs of the queue NAME, in any state.

    The worker of a running job loses its claim. Exits with 1 if there is no job with one of the IDs.
    """
    return _change_each(settings, name, ids, Queue.remove, done="removed", missing="no job")


def _change_each(
    settings: Settings,
    name: bytes,
    ids: Sequence[str],
    change: Callable[[Queue, str], Awaitable[bool]],
    *,
    done: str,
    missing: str,
) -> int:
    changed: list[str] = []
    not_found: list[str] = []

    async def change_all(client: Client) -> None:
        for job_id in ids:
            is_changed = await change(client.queue(name), job_id)
            printable_id = printable(job_id.encode())
            (changed if is_changed else not_found).append(job_id)
            if not is_changed:
                say_error(f"the queue has {missing} with the ID {printable_id}")
            elif settings.write_out != "json":
                write(f"{done} {printable_id}\n".encode())

    try:
        with_client(settings, change_all, writes=True)
    finally:  # after a failure too, which leaves the later IDs out
        if settings.write_out == "json" and (changed or not_found):
            write(replies.json_line({done: changed, "not_found": not_found}))
    return settings.negative if not_found else DONE
