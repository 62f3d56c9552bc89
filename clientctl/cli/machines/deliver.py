"""The `deliver` command, which makes the machines and the cluster match its description."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from clientctl.cli.command import subcommand
from clientctl.cli.global_flags import directory_of
from clientctl.cli.machines import plans
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error
from clientctl.cli.parsing import Command
from clientctl.cli.root import root
from clientctl.cli.security.certs import run_in_directory
from clientctl.cli.settings import Settings
from clientctl.tools.remedies import Place
lazy from clientctl.tools.certificates.issuing import CertificateDirectory
lazy from clientctl.tools.machines.delivery import Delivery
lazy from clientctl.tools.machines.describe.configuration import PROXY_METRICS_PORT
lazy from clientctl.tools.machines.describe.description import Description
lazy from clientctl.tools.machines.observe import attempts
lazy from clientctl.tools.machines.observe.offers import Choice
lazy from clientctl.tools.machines.plan.planning import Options
lazy from clientctl.tools.machines.ssh.command import SshCommand
lazy from clientctl.tools.machines.ssh.logins import logins
lazy from raftd.shared.tls.identity import Role


class _Deliver(Command):
    """The `deliver` command. It records an upgrade as attempted even if the arguments cannot be parsed, for
    example because a path does not exist."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        original_args = list(args)
        try:
            return super().parse_args(ctx, args)
        except click.UsageError:
            if not ctx.resilient_parsing:
                lenient_context = self.make_context(
                    ctx.info_name,
                    original_args,
                    ctx.parent,
                    resilient_parsing=True,
                    ignore_unknown_options=True,
                )
                if lenient_context.params.get("upgrade") and not lenient_context.params.get("dry_run"):
                    _record_attempt(directory_of(lenient_context) or lenient_context.params.get("given"))
            raise


def _record_attempt(directory_flag: Path | str | None) -> int:
    """Record that an upgrade is attempted, so that a later --rollback knows if it changed no server. Return
    the exit status."""
    directory = plans.find_directory(Path(directory_flag) if directory_flag else None)
    if not directory.is_dir():
        return DONE
    return run_in_directory(directory, lambda _: attempts.record(directory), changes=False)


@subcommand(root, "deliver", cls=_Deliver)
@plans.directory_option
@plans.dry_run_option
@plans.yes_option
@click.option(
    "--enable-auth",
    is_flag=True,
    help="Enable authentication on an existing cluster.",
)
@plans.without_auth_option
@plans.software_option
@click.option(
    "--upgrade",
    is_flag=True,
    help=(
        "Install the software chosen by --software on all machines, and restart the servers one at a time. "
        "The first server that fails ends the upgrade, and returns to its former release."
    ),
)
@click.option(
    "--rollback",
    is_flag=True,
    help=(
        "Undo the last --upgrade, and restart the servers one at a time. If that upgrade changed no server, "
        "do nothing."
    ),
)
@plans.pure_option
@plans.wait_option
@click.option(
    "--new-cluster", is_flag=True, help="Bootstrap an empty cluster to replace one whose data has been lost."
)
@click.option(
    "--replace",
    multiple=True,
    metavar="NAME",
    help=(
        "Move this node's data aside and have it rejoin the cluster, provided that the other nodes have a "
        "quorum. May be repeated."
    ),
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Deliver even if the last delivery came from another directory, and undo that directory's changes.",
)
def _deliver(
    settings: Settings,
    given: Path | None,
    dry_run: bool,
    yes: bool,
    take_over: bool,
    enable_auth: bool,
    without_auth: bool,
    software: Path | None,
    upgrade: bool,
    rollback: bool,
    pure: bool | None,
    wait: float,
    new_cluster: bool,
    replace: tuple[str, ...],
) -> int:
    """This checks the machines and shows a plan. It asks for confirmation before it permanently removes,
    revokes, stops or deletes anything, before a downgrade, and before it gives a user of an existing cluster
    access beyond that user's own prefix; without a terminal, such a plan needs --yes.

    It installs raftd where it is missing, adds and removes members one at a time, restarts the nodes one at a
    time, and creates a user for each client and admin. It prints what it did on each machine, and exits with
    3 if one failed, if a client machine cannot reach the cluster, or if the backup does not work. Run it
    again to resume. Set RAFTD_SSH to use a command other than ssh.
    """
    records_attempt = upgrade and not (rollback or dry_run)
    if records_attempt and (status := _record_attempt(given)):
        return status
    plans.refuse_both(enable_auth=enable_auth, without_auth=without_auth)
    if rollback:
        _check_rollback_flags(
            chooses_release=bool(upgrade or software or pure is not None),
            changes_cluster=bool(replace or new_cluster or enable_auth),
        )
    options = Options(
        Choice(software, upgrades=upgrade, is_pure=pure, rolls_back=rollback),
        bootstraps_again=new_cluster,
        replaced=replace,
        enables_auth=enable_auth,
        takes_over=take_over,
        accepts_open=without_auth,
        records_attempt=records_attempt,
        place=Place(directory=given),
    )
    return _run_delivery(options, given, wait, dry_run=dry_run, asks=not yes)


def _check_rollback_flags(*, chooses_release: bool, changes_cluster: bool) -> None:
    """Raise UsageError if --rollback is combined with either of these kinds of flags."""
    if chooses_release:
        raise click.UsageError(
            "--rollback uses the machines' previous release; leave out --upgrade, --software and --pure"
        )
    if changes_cluster:
        raise click.UsageError(
            "--rollback changes only the release; leave out --replace, --new-cluster and --enable-auth"
        )


def _run_delivery(
    options: Options, directory_flag: Path | None, wait_s: float, *, dry_run: bool, asks: bool
) -> int:
    """Plan the delivery, apply it once it is approved, and return the exit status. `directory_flag` is
    --dir."""
    failed_names: list[str] = []

    def deliver(certificates: CertificateDirectory) -> None:
        folders = plans.folders_of(certificates)
        shows_next_commands = options.enables_auth or not folders.is_bootstrapped
        with logins(folders.description.ssh_key, plans.progress) as connections:
            delivery = Delivery(folders, connections, wait_s, plans.progress, options)
            if plans.approve(delivery.plan, dry_run=dry_run, asks=asks):
                delivery.apply()
        failed_names.extend(plans.report(delivery.outcomes, only_failures=dry_run))
        if options.records_attempt and not failed_names:
            attempts.forget(certificates.directory)
        if shows_next_commands and not (failed_names or dry_run):
            has_users = bool(folders.last_seen(()).requires_auth)
            say(
                "\n".join(
                    _next_commands(folders.description, connections.ssh, directory_flag, has_users=has_users)
                )
            )

    status = run_in_directory(plans.find_directory(directory_flag), deliver)
    if failed_names:
        say_error(f"the delivery {'would fail' if dry_run else 'failed'} for {', '.join(failed_names)}")
    return NOT_DONE if failed_names else status


def _next_commands(
    description: Description, ssh: SshCommand, directory: Path | None, *, has_users: bool
) -> Iterator[str]:
    flag = f" --dir {shlex.quote(str(directory))}" if directory else ""
    yield "\nThe cluster is ready. Check it with:"
    yield f"    clientctl doctor{flag}"
    roles = (Role.CLIENT, Role.PROXY, Role.NODE)
    if machine := next((machine for role in roles for machine in description.of(role) if machine.ssh), None):
        clientctl = "clientctl" if machine.role is Role.CLIENT else "sudo clientctl"
        yield f"Use it on {machine.name}:"
        yield f"    {ssh.hint(machine.ssh)}"
        yield f"    {clientctl} put {machine.name}/greeting hello"
        yield f"    {clientctl} get {machine.name}/greeting"
    if proxy := next((machine for machine in description.of(Role.PROXY) if machine.ssh), None):
        address = f"127.0.0.1:{PROXY_METRICS_PORT}"
        yield f"View its status at http://{address}/status while this command is running:"
        yield f"    {ssh.hint(proxy.ssh, '-N', '-L', f'{PROXY_METRICS_PORT}:{address}')}"
    if not has_users:
        yield "Limit each client to its own keys with:"
        yield f"    clientctl deliver{flag} --enable-auth"
