"""The `deliver` command, which makes the machines and the cluster match its description."""

import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from clientctl.arguments.flags_and_toml import parse_interval
from clientctl.cli.auth.certs import run_in_directory
from clientctl.cli.command import subcommand
from clientctl.cli.output.streams import NOT_DONE, say, say_error, write_line
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.tools.certificates.issuing import CertificateDirectory
    from clientctl.tools.machines.description import Description
    from clientctl.tools.machines.outcomes import Outcome
    from clientctl.tools.machines.ssh.command import SshCommand

DIRECTORIES: Final = ("certs", "/etc/raftd/certs")
"""Where a cluster's directory is looked for: on a laptop, and on a machine that administers the cluster."""


def add_commands(group: click.Group) -> None:
    """Add `deliver` to the root command."""
    subcommand(group, "deliver")(_deliver)


@click.option(
    "--dir",
    "given",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="The directory of `setup`.  Default: certs, or else /etc/raftd/certs.",
)
@click.option(
    "--enable-auth",
    is_flag=True,
    help="Give each client machine a user for the keys below NAME/, and turn authentication on.",
)
@click.option(
    "--software",
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help="The checkout or Debian package to install.  Default: this program's checkout.",
)
@click.option(
    "--upgrade",
    is_flag=True,
    help="Install it on all machines, even if it is older, and restart them in turn.",
)
@click.option("--pure", is_flag=True, help="Install a checkout as plain Python, without compiling it.")
@click.option(
    "--wait",
    type=parse_interval,
    default="2m",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for all changes of members, and for each restarted node to catch up.",
)
@click.option("--new-cluster", is_flag=True, help="Found an empty cluster, although there has been one.")
@click.option(
    "--replace",
    multiple=True,
    metavar="NAME",
    help="Move this node's data aside, and let it join again, if the others have a quorum. May be repeated.",
)
def _deliver(
    settings: Settings,
    given: Path | None,
    enable_auth: bool,
    software: Path | None,
    upgrade: bool,
    pure: bool,
    wait: float,
    new_cluster: bool,
    replace: tuple[str, ...],
) -> int:
    """Check the machines over SSH, and make them and the cluster match DIR/cluster.toml.

    This installs raftd where it is missing, starts new machines, adds and removes members one at a time,
    stops retired machines, and restarts nodes in turn if their settings have changed. It prints what it did
    on each machine, and exits with 3 if one failed. Run it again to resume. The variable RAFTD_SSH replaces
    the command ssh.
    """
    from clientctl.tools.certificates.authority import CertificatesRefused
    from clientctl.tools.machines.delivery import Delivery
    from clientctl.tools.machines.description import DescriptionFile
    from clientctl.tools.machines.installation import Choice
    from clientctl.tools.machines.preparation import MachineFolders
    from clientctl.tools.machines.ssh.logins import logins

    directory = given or Path(next(filter(os.path.isdir, DIRECTORIES), DIRECTORIES[0]))
    failed: list[str] = []

    def deliver(certificates: "CertificateDirectory") -> None:
        file = DescriptionFile(directory)
        if not file.exists:
            raise CertificatesRefused(f"{file.path} does not exist; give --dir, or run `clientctl setup`")
        description = file.description()
        folders = MachineFolders(certificates, description, description.certificate_days)
        is_first = enable_auth or not folders.is_founded
        with logins(description.ssh_key, _say_printable) as made:
            outcomes = Delivery(
                folders,
                made,
                wait,
                _say_printable,
                founds_again=new_cluster,
                replaced=replace,
                software=Choice(software, upgrades=upgrade, is_pure=pure),
                enables_auth=enable_auth,
            ).run()
        failed.extend(name for name, outcome in outcomes.items() if outcome.failures)
        for line in _lines_of(outcomes):
            write_line(_printable(line))
        if not failed and is_first:
            say("\n".join(_next_commands(description, made.ssh, given, has_users=enable_auth)))

    status = run_in_directory(directory, deliver)
    if failed:
        say_error(f"the delivery failed for {', '.join(failed)}")
    return NOT_DONE if failed else status


def _lines_of(outcomes: "Mapping[str, Outcome]") -> Iterator[str]:
    """Yield one line for each machine, and one more for each further failure."""
    for name, outcome in outcomes.items():
        failures = [f"FAILED: {it}" for it in outcome.failures]
        idle = "up to date" if outcome.node else "no problem found"
        yield f"{name}: {'; '.join([*outcome.changes, *failures[:1]]) or idle}"
        yield from (f"{name}: {it}" for it in failures[1:])


def _next_commands(
    description: "Description", ssh: "SshCommand", directory: Path | None, *, has_users: bool
) -> Iterator[str]:
    from clientctl.tools.machines.configuration import PROXY_METRICS_PORT
    from raftd.shared.tls.identity import Role

    flag = f" --dir {shlex.quote(str(directory))}" if directory else ""
    yield "\nThe cluster is ready. Check it with:"
    yield f"    clientctl doctor{flag}{'' if description.backup else ' --no-backup'}"
    roles = (Role.CLIENT, Role.PROXY, Role.NODE)
    if machine := next((it for role in roles for it in description.of(role) if it.ssh), None):
        clientctl = "clientctl" if machine.role is Role.CLIENT else "sudo clientctl"
        yield f"Use it on {machine.name}:"
        yield f"    {ssh.hint(machine.ssh)}"
        yield f"    {clientctl} put {machine.name}/greeting hello"
        yield f"    {clientctl} get {machine.name}/greeting"
    if proxy := next((it for it in description.of(Role.PROXY) if it.ssh), None):
        address = f"127.0.0.1:{PROXY_METRICS_PORT}"
        yield f"See its status at http://{address}/status while this runs:"
        yield f"    {ssh.hint(proxy.ssh, '-N', '-L', f'{PROXY_METRICS_PORT}:{address}')}"
    if not has_users:
        yield "Limit each client machine to its own keys with:"
        yield f"    clientctl deliver{flag} --enable-auth"


def _printable(line: str) -> str:
    return "".join(it if it.isprintable() else "?" for it in line)


def _say_printable(line: str) -> None:
    say(_printable(line))
