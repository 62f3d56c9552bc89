"""The commands of continuous backup: `backup run`, `list`, `restore` and `verify`."""

import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
lazy import trio

from clientctl.arguments.flags_and_toml import described, parse_interval
from clientctl.cli.command import race, subcommand, subgroup, until_signal, with_client
from clientctl.cli.options import combined
from clientctl.cli.output.formats import COLUMN_FORMATS
from clientctl.cli.output.streams import DONE, say, say_error, write, write_line
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import BackupError, Mismatch
from clientctl.tools.backup.times import format_time, now_ms, parse_time
from raftd.shared.first_revision import first_revision
from raftd.shared.settings.hosts import checked_address
from raftd.shared.settings.units import format_duration, format_size, parse_duration
from raftd.shared.systems import refuse_on_windows
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.errors import NotDone
lazy from clientctl.tools.backup.catalog import Timeline
lazy from clientctl.tools.backup.choice import choose_timeline, concurrent_older_timelines, require_backup
lazy from clientctl.tools.backup.moments import backdated, find_moment
lazy from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, VERIFIED, Entry
lazy from clientctl.tools.backup.replay import Restored, restore
lazy from clientctl.tools.backup.repository import Repository
lazy from clientctl.tools.backup.storage import open_storage
lazy from clientctl.tools.backup.uploader import Uploader
lazy from clientctl.tools.backup.uploader.status import Status
lazy from clientctl.tools.backup.verification import trusted, verify
lazy from raftd.serving.process.monitoring import Monitoring
lazy from raftd.shared import errors
lazy from raftd.shared.bolt.reader import NotBolt
lazy from raftd.shared.errors import without_groups

_BAR_STEPS = 1000
_LEASES_NAMED_MAX = 10


def _parsing_callback(
    parse: Callable[[str], Any],
) -> Callable[[click.Context, click.Parameter, str | None], Any]:
    def callback(context: click.Context, parameter: click.Parameter, text: str | None) -> Any:
        try:
            return None if text is None else parse(text)
        except ValueError as error:
            raise click.BadParameter(str(error), context, parameter) from None

    return callback


def _parse_metrics_url(url: str) -> str:
    if url.startswith("http://"):
        with suppress(ValueError):
            return checked_address(url.removeprefix("http://"))
    raise ValueError(f"{url!r} is not a URL such as http://127.0.0.1:6381")


S3_ENDPOINT = click.option(
    "--s3-endpoint", metavar="URL", help="URL of an S3-compatible server to use instead of Amazon S3."
)
TIMELINE = click.option(
    "--timeline",
    type=click.IntRange(1),
    metavar="N",
    help="Use this timeline, as shown in the TIMELINE column of `backup list`.",
)
REVISION = click.option("--rev", type=click.IntRange(1), metavar="N", help="The revision to restore.")
TO_HELP = "The point in time to restore: 2026-03-01T14:32:00Z, 14:32 (local time), or '15m ago'."
TO = click.option(
    "--to",
    metavar="TIME",
    callback=_parsing_callback(lambda text: parse_time(text, now_ms())),
    help=TO_HELP,
)


GROUP = subgroup(root, "backup")
_LOCATION_PARAMETERS = combined(click.argument("url"), S3_ENDPOINT)
_DEFAULT_POLICY = config.Policy()


def _duration_option[Function: Callable[..., Any]](
    flag: str, default_s: float, help_text: str, parse: Callable[[str], float]
) -> Callable[[Function], Function]:
    text = format_duration(default_s)
    name = f"{flag[2:].replace('-', '_')}_s"
    help_text = f"{help_text}; default {text}."
    return click.option(
        flag, name, default=text, metavar="DURATION", callback=_parsing_callback(parse), help=help_text
    )


def _count_option[Function: Callable[..., Any]](
    flag: str, number: int, help_text: str
) -> Callable[[Function], Function]:
    help_text = f"{help_text}; default {number}."
    return click.option(flag, type=click.IntRange(0), default=number, metavar="N", help=help_text)


@contextmanager
def _errors_as_not_done() -> Iterator[None]:
    """Turn failures into `NotDone`, which the application prints as one line."""
    try:
        yield
    except (BackupError, NotBolt) as error:
        raise NotDone(errors.FAILED_PRECONDITION, str(error)) from None
    except OSError as error:
        text = f"{error.filename or 'a local file'}: {error.strerror or error}"
        raise NotDone(errors.FAILED_PRECONDITION, text) from None


@contextmanager
def opened(url: str, s3_endpoint: str | None) -> Iterator[Repository]:
    """Open a backup for reading, with progress bars on a terminal. Its failures become `NotDone`."""
    refuse_on_windows("reading a backup", click.UsageError)

    with _errors_as_not_done(), ExitStack() as stack:
        bars: dict[str, Any] = {}

        def show(label: str, done: int, total: int) -> None:
            if sys.stderr is None or not sys.stderr.isatty():
                return
            if label not in bars:
                stack.close()
                bars.clear()
                bar = click.progressbar(length=_BAR_STEPS, label=f"{label:26}", file=sys.stderr)
                bars[label] = stack.enter_context(bar)
                # Fill the bar when its stage ends without an error.
                stack.push(lambda kind, *_: None if kind else bar.update(_BAR_STEPS - bar.pos))
            bars[label].update(_BAR_STEPS * done // max(total, 1) - bars[label].pos)

        yield Repository(open_storage(url, s3_endpoint, retry_s=config.S3_RETRY_S), show)


@subcommand(GROUP, "run")
@_LOCATION_PARAMETERS
@_duration_option(
    "--interval", _DEFAULT_POLICY.interval_s, "How far the backup may lag behind the cluster", parse_interval
)
@_duration_option(
    "--snapshot-interval", _DEFAULT_POLICY.snapshot_interval_s, "Time between snapshots", parse_interval
)
@_duration_option(
    "--verify-interval", _DEFAULT_POLICY.verify_interval_s, "Time between verifications", parse_interval
)
@_duration_option(
    "--keep",
    _DEFAULT_POLICY.keep_s,
    "Keep every restore point for this long, such as 7d, if --max-size allows",
    partial(described, parse_duration),
)
@_count_option("--keep-daily", _DEFAULT_POLICY.keep_daily, "Keep a snapshot for each of this many days")
@_count_option("--keep-weekly", _DEFAULT_POLICY.keep_weekly, "Keep a snapshot for each of this many weeks")
@click.option(
    "--max-size",
    "max_size_bytes",
    metavar="SIZE",
    envvar=config.MAX_SIZE_VARIABLE,
    callback=_parsing_callback(config.parse_max_size),
    help=(
        "Delete the oldest restore points when the backup exceeds this size, such as 20GiB. Defaults to "
        f"{config.MAX_SIZE_VARIABLE} if that is set; otherwise to half of the available space for a "
        "directory, and no limit for a bucket."
    ),
)
@click.option("--new-timeline", is_flag=True, help="Accept a cluster that is unrelated to the backup.")
@click.option(
    "--listen-metrics-url",
    metavar="URL",
    callback=_parsing_callback(_parse_metrics_url),
    help="Serve /metrics at this URL, such as http://127.0.0.1:6381.",
)
def _run(
    settings: Settings,
    url: str,
    s3_endpoint: str | None,
    new_timeline: bool,
    listen_metrics_url: str | None,
    **policy: Any,
) -> int:
    """Back up the cluster to URL until stopped: periodic snapshots, and every change in between.

    URL is a directory or s3://BUCKET/PREFIX. Several uploaders may share it. They need administrator access
    to the cluster.
    """

    async def run(client: Client) -> None:
        status = Status(say)
        uploader = Uploader(client, storage, config.Policy(**policy), status, new_timeline=new_timeline)
        await until_signal(lambda: race(lambda: _serve_metrics(listen_metrics_url, status), uploader.run))

    with _errors_as_not_done():
        storage = open_storage(url, s3_endpoint)
        with_client(settings, run)
    return DONE


async def _serve_metrics(address: str | None, status: Status) -> None:
    if address is None:
        await trio.sleep_forever()
    try:
        await Monitoring({}, {}, status.metrics).serve([address])
    except Exception as error:
        raise BackupError(f"--listen-metrics-url: {without_groups(error)}") from None


@subcommand(GROUP, "list", formats=COLUMN_FORMATS)
@_LOCATION_PARAMETERS
def _list(settings: Settings, url: str, s3_endpoint: str | None) -> int:
    """Show which times and revisions can be restored from URL, with the gaps between them."""
    with opened(url, s3_endpoint) as repository:
        timelines = repository.timelines()
        require_backup(timelines)
    spans = [span for timeline in timelines for span in _span_rows(timeline)]
    if settings.write_out == "json":
        write(replies.json_line(spans))
        return DONE
    rows = [
        (
            *(str(span["timeline"]), span["cluster_id"], span["from"], span["to"]),
            f"{span['first_revision']}-{span['last_revision']}",
            *((str(span["snapshots"]), format_size(span["size"])) if span["snapshots"] else ("gap", "")),
            span["verified"] or "",
            "yes" if span["live"] else "",
        )
        for span in spans
    ]
    headings = ("TIMELINE", "CLUSTER", "FROM", "TO", "REVISIONS", "SNAPSHOTS", "SIZE", "VERIFIED", "LIVE")
    write(replies.table(headings, rows))
    return DONE


def _span_rows(timeline: Timeline) -> Iterator[dict[str, Any]]:
    """Yield what can be restored. A gap has no snapshots."""

    def row(first: int, last: int, begin: Entry, end: Entry, snapshots: int = 0, size: int = 0) -> Any:
        verified_times_ms = [
            entry.end_ms for entry in timeline.of_kind(VERIFIED) if first <= entry.revision <= last
        ]
        return {
            "timeline": timeline.id.number,
            "cluster_id": f"{timeline.id.cluster_id:x}",
            "from": format_time(begin.end_ms),
            "to": format_time(end.end_ms),
            "first_revision": first,
            "last_revision": last,
            "snapshots": snapshots,
            "size": size,
            "verified": format_time(max(verified_times_ms)) if verified_times_ms and snapshots else None,
            "live": timeline.is_live and last >= timeline.reached and snapshots > 0,
        }

    previous = None
    for span in timeline.spans():
        if previous and previous.revision + 1 < span.first.revision:
            yield row(previous.revision + 1, span.first.revision - 1, previous, span.first)
        yield row(
            span.first.revision, span.last.revision, span.first, span.last, span.snapshots, span.size_bytes
        )
        previous = span.last
    if previous and timeline.reached > previous.revision:
        yield row(previous.revision + 1, timeline.reached, previous, timeline.entries[-1])


@subcommand(GROUP, "restore")
@_LOCATION_PARAMETERS
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@TO
@REVISION
@TIMELINE
def _restore(
    settings: Settings,
    url: str,
    s3_endpoint: str | None,
    file: Path,
    to: int | None,
    rev: int | None,
    timeline: int | None,
) -> int:
    """Create the snapshot FILE from the latest state in URL, or from the state at --to or --rev.

    This does not need a running cluster. FILE is in etcd's format, for `raftd --restore` and
    `etcdutl snapshot restore`. By default, the most recently written timeline is used; if several are still
    being written, choose one with --timeline.
    """
    if to is not None and rev is not None:
        raise click.UsageError("--to and --rev are mutually exclusive")
    if str(file) == "-":
        raise click.UsageError("the snapshot cannot be written to standard output: name a file")
    if file.exists():
        raise click.UsageError(
            f"{file} already exists, and a restore never overwrites a file: choose another name"
        )
    if not file.parent.is_dir():
        raise click.UsageError(f"{file.parent} is not a directory: create it, or name another file")
    with opened(url, s3_endpoint) as repository:
        for attempts_left in reversed(range(config.RESTORE_ATTEMPTS)):
            timelines = repository.timelines()
            chosen = choose_timeline(timelines, timeline, rev, to)
            highest_revision = max(timeline.reached for timeline in timelines)
            try:
                restored = _write_moment(repository, chosen, rev, to, file, highest_revision)
                break
            except BackupError:
                # Try again only if some of the timeline's objects have been deleted meanwhile.
                if not attempts_left or set(chosen.entries) <= set(repository.entries(chosen.id.folder)):
                    raise
    if timeline is None:
        for other in concurrent_older_timelines(timelines, chosen):
            say(
                f"timeline {other.id.number} continued after timeline {chosen.id.number} began, until "
                f"{format_time(other.last_ms)}; if it is the one you want, give --timeline {other.id.number}"
            )
    _warn_of_inexact_restore(chosen, restored, to)
    bump = first_revision(highest_revision, now_ms() / 1000) - restored.revision
    name = shlex.quote(str(file))
    write_line(
        f"{file} has revision {restored.revision} of timeline {chosen.id.number}, "
        f"as of {format_time(restored.seen_ms)}\n"
        'For installed services, continue with "Restore a backup" in the restore guide. Otherwise start\n'
        "every member with its usual flags, --initial-cluster-state new, an empty data directory, and:\n"
        f"    raftd --restore {name} --bump-revision auto\n"
        f"For etcd: etcdutl snapshot restore {name} --bump-revision {bump} --mark-compacted"
    )
    return DONE


def _write_moment(
    repository: Repository,
    timeline: Timeline,
    rev: int | None,
    to: int | None,
    file: Path,
    highest_revision: int,
) -> Restored:
    """Restore the chosen moment into `file`. A state that has failed its verification is restored only if
    --rev asks for it."""
    moment = find_moment(repository, timeline, rev, to)
    try:
        timeline = trusted(repository, timeline, moment)
    except Mismatch as error:
        if rev is None:
            raise Mismatch(f"{error}, and --rev {moment.revision} restores this state anyway") from None
        say(str(error))
    return restore(repository, timeline, moment, file, highest_revision)


def warn_of_gap(timeline: Timeline, revision: int, to: int) -> None:
    """Warn if `revision`, the last one recorded before `to`, may not have been the cluster's by then."""
    if backdated_entries := backdated(timeline, to):
        say(
            f"the uploader's clock went back before revision {backdated_entries[0].revision}, so "
            f"{format_time(to)} could also refer to a later state; use --rev to be exact"
        )
    entries = timeline.of_kind(SNAPSHOT, SEGMENT)
    last_recorded_ms = max(min(entry.end_ms, to) for entry in entries if entry.begin_ms <= to)
    is_cut_off = revision < entries[-1].revision and not timeline.covers(revision, revision + 1)
    tolerated_ms = 0 if is_cut_off else 2 * config.HEARTBEAT_S * 1000
    if to - last_recorded_ms > tolerated_ms:
        say(f"the backup has no record between {format_time(last_recorded_ms)} and {format_time(to)}")


def _warn_of_inexact_restore(timeline: Timeline, restored: Restored, to: int | None) -> None:
    for damaged in restored.bypassed:
        say(f"{damaged}; other objects were used instead")
    if to is not None:
        warn_of_gap(timeline, restored.revision, to)
    if restored.stale_auth_ms is not None:
        say(
            f"users and roles are restored as of {format_time(restored.stale_auth_ms)}; later changes to "
            "them are not included"
        )
    if guessed_ttls := restored.guessed_ttls:
        lease_ids = ", ".join(f"{lease % 2**64:016x}" for lease in sorted(guessed_ttls)[:_LEASES_NAMED_MAX])
        more = (
            f" and {len(guessed_ttls) - _LEASES_NAMED_MAX} more"
            if len(guessed_ttls) > _LEASES_NAMED_MAX
            else ""
        )
        say(
            f"the backup has no TTL for lease {lease_ids}{more}; to preserve the attached keys, the TTL is "
            f"set to {max(guessed_ttls.values())} s: revoke any leases that are no longer needed"
        )


@subcommand(GROUP, "verify")
@_LOCATION_PARAMETERS
@TIMELINE
def _verify(settings: Settings, url: str, s3_endpoint: str | None, timeline: int | None) -> int:
    """Read every object in URL, replay the backup, and compare it with the HashKV recorded from the cluster.

    This does not need a running cluster. Exits with 1 if something is missing, damaged or different.
    """
    with opened(url, s3_endpoint) as repository:
        timelines = repository.timelines()
        require_backup(timelines)
        if timeline is not None:
            timelines = [choose_timeline(timelines, timeline, None, None)]
        results = [
            (candidate.id.number, result)
            for candidate in timelines
            for result in verify(repository, candidate)
        ]
    problems = list(dict.fromkeys(str(result) for _, result in results if isinstance(result, BackupError)))
    for number, result in results:
        if isinstance(result, int):
            write_line(f"revision {result} of timeline {number} matches the cluster's HashKV")
    if not results:
        problems.append(
            "the objects are intact, but no HashKV has been recorded yet: keep `backup run` running"
        )
    for problem in problems:
        say_error(problem)
    return settings.negative if problems else DONE
