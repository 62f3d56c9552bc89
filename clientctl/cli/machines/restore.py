"""The `restore` command, which rolls a delivered cluster back to its backup or to a snapshot."""

import os
import shlex
from pathlib import Path

import click

from clientctl.cli.backup import backup
from clientctl.cli.command import subcommand
from clientctl.cli.machines import plans
from clientctl.cli.output.streams import NOT_DONE, Interrupted, is_interrupt, say_error
from clientctl.cli.root import root
from clientctl.cli.security.certs import run_in_directory
from clientctl.cli.settings import Settings
from clientctl.tools.backup.times import format_time, now_ms, parse_time
from clientctl.tools.remedies import Place
lazy from clientctl.tools.certificates.issuing import CertificateDirectory
lazy from clientctl.tools.machines.observe.offers import Choice
lazy from clientctl.tools.machines.plan.planning import Options
lazy from clientctl.tools.machines.restore.application import Restore, Source
lazy from clientctl.tools.machines.restore.planning import UNDO
lazy from clientctl.tools.machines.ssh.logins import logins


@subcommand(root, "restore")
@click.argument("file", required=False, type=click.Path(path_type=Path))
@click.option("--to", metavar="TIME", help=backup.TO_HELP)
@backup.REVISION
@backup.TIMELINE
@click.option("--undo", is_flag=True, help="Return to the data from before the last restore.")
@click.option(
    "--enable-auth", is_flag=True, help="Enable authentication, even if the cluster did not use it before."
)
@plans.without_auth_option
@plans.directory_option
@plans.dry_run_option
@plans.yes_option
@plans.software_option
@plans.pure_option
@plans.wait_option
def _restore(
    settings: Settings,
    file: Path | None,
    to: str | None,
    rev: int | None,
    timeline: int | None,
    undo: bool,
    enable_auth: bool,
    without_auth: bool,
    given: Path | None,
    dry_run: bool,
    yes: bool,
    software: Path | None,
    pure: bool | None,
    wait: float,
) -> int:
    """This shows a plan, including which writes will be lost, and asks for confirmation. It sets up any new
    machines, and skips dead nodes if they are a minority. No node is stopped until all of them have the new
    data ready, and their old data is kept. Authentication stays enabled, even if the snapshot comes from
    another cluster or from etcd. Exits with 3 if a machine failed. If it is interrupted, run it again to
    resume.
    """
    plans.refuse_both(enable_auth=enable_auth, without_auth=without_auth)
    source = _source(file, to, rev, timeline, undo=undo)
    options = Options(
        Choice(software, is_pure=pure),
        enables_auth=enable_auth,
        accepts_open=without_auth,
        place=Place(directory=plans.find_directory(given)),
    )
    failed: list[str] = []

    def restore(certificates: CertificateDirectory) -> None:
        folders = plans.folders_of(certificates)
        with logins(folders.description.ssh_key, plans.progress) as connections:
            restoration = Restore(folders, connections, wait, plans.progress, options, source)
            if plans.approve(restoration.plan, dry_run=dry_run, asks=not yes):
                _apply(restoration)
        failed.extend(
            plans.report(restoration.outcomes, only_failures=dry_run or bool(restoration.plan.refusal))
        )
        if (names := ", ".join(failed)) and restoration.is_done:
            say_error(
                f"the data is in place, but {names} failed; continue with `deliver`, not with `restore`"
            )
        elif names:
            say_error(f"the restore {'would fail' if dry_run else 'failed'} for {names}")

    status = run_in_directory(plans.find_directory(given), restore)
    return NOT_DONE if failed else status


def _apply(restoration: Restore) -> None:
    try:
        restoration.apply()
    except BaseException as error:
        if not is_interrupt(error):
            raise
        raise Interrupted(f"interrupted: {restoration.interruption()}") from None


def _source(
    file: Path | None, to: str | None, rev: int | None, timeline: int | None, *, undo: bool
) -> Source:
    if file and os.path.isdir(file):
        raise click.UsageError(
            f"{file} is a directory; if it contains a backup, create a snapshot with `clientctl backup "
            f"restore {shlex.quote(str(file))} FILE`, and pass FILE instead"
        )
    if not (file is None or os.path.exists(file)):
        raise click.UsageError(
            f"{file} does not exist; omit it to use the cluster's own backup, or create a snapshot from "
            "another backup with `clientctl backup restore URL FILE`"
        )
    if sum((file is not None, to is not None, rev is not None, undo)) > 1:
        raise click.UsageError("give only one of FILE, --to, --rev and --undo")
    if timeline and (file or undo):
        raise click.UsageError(
            "--timeline selects a timeline in the backup, so it cannot be used with FILE or --undo"
        )
    if file or undo:
        return Source(shlex.quote(str(file.absolute())) if file else UNDO, file)
    flags = [f"--{name}={value}" for name, value in (("rev", rev), ("timeline", timeline)) if value]
    if to is None:
        return Source(shlex.join(flags), flags=flags)
    try:
        moment = format_time(parse_time(to, now_ms()))  # parse here: the machines' time zone may differ
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--to") from None
    return Source(shlex.join(["--to", to, *flags]), flags=[f"--to={moment}", *flags])
