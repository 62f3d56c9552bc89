"""The backup commands: `snapshot save`, `status` and `restore`."""

import sys
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
lazy import subprocess

import click
lazy import google_crc32c

from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.options import combined, consistency_option
from clientctl.cli.output.formats import ROW_FORMATS, write_rows
from clientctl.cli.output.paths import OutputPath
from clientctl.cli.output.streams import DONE, ETCDCTL_INTERRUPTED, say, say_error, write_line
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.settings.units import format_size
from raftd.shared.systems import refuse_without_lmdb
lazy from clientctl.cli.output.fields_format import as_lines, field
lazy from clientctl.connection.administration import STALE_SNAPSHOT
lazy from clientctl.errors import NotDone
lazy from clientctl.files.output_file import names_standard_output
lazy from clientctl.requests import Consistency
lazy from clientctl.tools.machines.raftd_python.contents import checked_digest
lazy from raftd.shared.bolt.reader import BoltFile, NotBolt
lazy from raftd.shared.exits import describe_exit
lazy from raftd.shared.settings.configuration import member_urls, revision_bump

_DIGEST_BYTES = 32
_PAGE_BYTES = 512
"""The length of a file without a digest is a multiple of this."""
_IGNORED_FLAGS = (
    "--initial-cluster-token",
    "--initial-advertise-peer-urls",
    "--wal-dir",
)
"""etcdctl flags that are ignored here, because raftd takes them at startup."""


GROUP = subgroup(root, "snapshot")
_FILE = click.argument("file", type=OutputPath())
_SKIP_HASH_CHECK = click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept a file without a digest, such as member/snap/db of a stopped etcd.",
)


def _parse_revision_bump(value: str) -> int:
    try:
        return revision_bump(value)
    except ValueError as error:
        raise click.BadParameter(f"give {error}") from None


def _parse_members(value: str) -> str:
    try:
        return ",".join(map("=".join, member_urls(value))) if value else ""
    except ValueError as error:
        raise click.BadParameter(f"give {error}") from None


@subcommand(GROUP, "save")
@_FILE
@consistency_option("Use s (serializable) to accept the state of a node that has no quorum.")
def _save(settings: Settings, file: Path, consistency: Consistency) -> int:
    """Save a snapshot from the first reachable endpoint to FILE; - is standard output.

    Restore it with `raftd --restore FILE`, or for etcd with `etcdutl snapshot restore FILE`.
    """
    is_piped = names_standard_output(file)
    if is_piped and sys.stdout is not None and sys.stdout.isatty():
        raise click.UsageError("standard output is a terminal: redirect it, or name a file")
    consistency = "serializable" if settings.as_etcdctl else consistency
    try:
        unapplied = with_client(settings, lambda client: client.save_snapshot(file, consistency=consistency))
    except NotDone as error:
        if STALE_SNAPSHOT.matches(error):
            error.add_note("Use another member, or add --consistency s to save this member's state anyway.")
        raise
    except OSError as error:
        say_error(f"cannot write {file}: {error.strerror}")
        return ETCDCTL_INTERRUPTED if settings.as_etcdctl else settings.not_done
    if unapplied is not None:
        say(
            f"Warning: {STALE_SNAPSHOT.text}; {unapplied} entries of its own log are not in the snapshot. "
            "To keep those, stop the node and copy its data directory."
        )
    report = say if is_piped else write_line
    report(f"Snapshot saved at {file}")
    return DONE


@subcommand(GROUP, "restore")
@_FILE
@combined(
    click.option(
        "--data-dir",
        type=click.Path(file_okay=False, path_type=Path),
        help="Data directory of the new member, which must be empty or not exist yet; default NAME.raftd.",
    ),
    click.option("--name", default="default", help="Name of the new member."),
    click.option(
        "--initial-cluster",
        type=_parse_members,
        default="",
        metavar="NAME=URL,…",
        help=(
            "The members of the new cluster. This overrides the flags that raftd is later started with. "
            "Default: use those flags."
        ),
    ),
    *(click.option(flag, hidden=True, expose_value=False) for flag in _IGNORED_FLAGS),
    _SKIP_HASH_CHECK,
    click.option(
        "--bump-revision",
        type=_parse_revision_bump,
        metavar="REVISIONS",
        help=(
            "Skip ahead by this many revisions, so that none is reused: auto, or a number larger than the "
            "count of revisions missing from the backup. 0 keeps the revision and the history.  Default: "
            "auto, or 0 for an etcd snapshot."
        ),
    ),
    click.option(
        "--mark-compacted",
        is_flag=True,
        help="With a numeric --bump-revision, mark older revisions as compacted, so that watchers reload.",
    ),
)
def _restore(
    settings: Settings,
    file: Path,
    data_dir: Path | None,
    name: str,
    initial_cluster: str,
    skip_hash_check: bool,
    bump_revision: int | None,
    mark_compacted: bool,
) -> int:
    """Create the data directory for a member of a new cluster from the snapshot in FILE.

    Run this for each member with the same file, then start raftd on these directories. `raftd --restore FILE`
    does both in one step.
    """
    if bump_revision != BUMP_REVISION_AUTO and bool(bump_revision) != mark_compacted:
        raise click.UsageError("--bump-revision and --mark-compacted must be used together")
    refuse_without_lmdb("this command", click.UsageError)
    data_dir = data_dir or Path(f"{name}.raftd")
    # Run as a subprocess, because the client's packages do not depend on the node's storage code.
    command = [sys.executable, "-m", "raftd.backup", str(file.absolute()), str(data_dir.absolute())]
    command.append(f"--initial-cluster={initial_cluster}")
    if skip_hash_check:
        command.append("--skip-hash-check")
    if bump_revision is not None or settings.as_etcdctl:
        command.append(f"--bump-revision={bump_revision or 0}")
    result = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        message = result.stderr.strip() if result.returncode > 0 else ""
        say_error(message or f"the restore {describe_exit(result.returncode)}; run it again")
        return settings.not_done
    write_line(f"Restored {file} into {data_dir}")
    return DONE


@dataclass(frozen=True, slots=True)
class _Summary:
    hash: int
    revision: int
    keys: int
    size_bytes: int


@subcommand(GROUP, "status", formats=ROW_FORMATS)
@_FILE
@_SKIP_HASH_CHECK
def _status(settings: Settings, file: Path, skip_hash_check: bool) -> int:
    """Check the snapshot in FILE, and show its checksum, revision, number of rows and size."""
    try:
        summary = _summarize(file)
        if not (skip_hash_check or settings.as_etcdctl):
            checked_digest(file)
    except (OSError, NotBolt) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        say_error(f"{file} is not a snapshot: {reason}")
        return settings.not_done
    row = [f"{summary.hash:x}", str(summary.revision), str(summary.keys), format_size(summary.size_bytes)]
    numbers = (summary.hash, summary.revision, summary.keys, summary.size_bytes)

    def fields() -> bytes:
        return as_lines(map(field, ("Hash", "Revision", "Keys", "Size"), numbers, strict=True))

    write_rows(
        settings,
        ("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"),
        [row],
        json=lambda: dict(zip(("hash", "revision", "totalKey", "totalSize"), numbers, strict=True)),
        fields=fields,
    )
    return DONE


def _summarize(path: Path) -> _Summary:
    """Read the whole file to compute the same checksum as etcdctl. Raises OSError or NotBolt."""
    size_bytes = path.stat().st_size
    if size_bytes % _PAGE_BYTES == _DIGEST_BYTES:  # the file ends with a digest
        size_bytes -= _DIGEST_BYTES
    checksum = revision = keys = 0
    with BoltFile(path, size_bytes) as file:
        for bucket in file.buckets():
            checksum = google_crc32c.extend(checksum, bucket)
            for rows in file.leaves(bucket):
                checksum = google_crc32c.extend(checksum, b"".join(chain.from_iterable(rows)))
                keys += len(rows)
                if bucket == b"key" and rows:
                    revision = int.from_bytes(rows[-1][0][:8], "big")
    return _Summary(checksum, revision, keys, size_bytes)
