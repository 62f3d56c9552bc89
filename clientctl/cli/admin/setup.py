"""The commands `setup` and `deliver`, which make folders and machines match a cluster's description."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from clientctl.arguments.flags_and_toml import parse_interval
from clientctl.cli.auth.certs import print_changes, run_in_directory
from clientctl.cli.command import subcommand
from clientctl.cli.options import DAYS
from clientctl.cli.output.streams import NOT_DONE, say, say_error, write_line
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
    from clientctl.tools.machines.description import DescriptionFile

_DIRECTORY = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    default="certs",
    show_default=True,
    help="The directory with cluster.toml, the folders and the authorities' keys.",
)


def add_commands(group: click.Group) -> None:
    """Add `setup` and `deliver` to the root command."""
    subcommand(group, "setup")(_setup)
    subcommand(group, "deliver")(_deliver)


@click.option("--node", multiple=True, metavar="NAME=HOST[,HOST]", help="A raftd node. May be repeated.")
@click.option("--proxy", multiple=True, metavar="NAME=HOST[,HOST]", help="A proxyd. May be repeated.")
@click.option(
    "--client",
    multiple=True,
    metavar="NAME[=HOST]",
    help="An application's machine or, without HOST, a person who may use keys. May be repeated.",
)
@click.option("--admin", multiple=True, metavar="NAME", help="A person who may administer. May be repeated.")
@click.option("--remove", multiple=True, metavar="NAME", help="Retire a machine or person. May be repeated.")
@click.option("--backup", metavar="URL", help="Where the first proxy, or else node, keeps a backup.")
@click.option("--cluster", help="The name of a new cluster.  Default: raftd-cluster.")
@_DIRECTORY
@click.option(
    "--days",
    type=DAYS,
    default="30d",
    show_default=True,
    help="Lifetime of new certificates.",
)
def _setup(
    settings: Settings,
    remove: tuple[str, ...],
    backup: str | None,
    cluster: str | None,
    directory: Path,
    days: float,
    **added: tuple[str, ...],
) -> int:
    """Make the folder of each machine and person match DIR/cluster.toml. The flags edit that file first.

    New ones get certificates and configuration, and those that have left are revoked. Machines are dialled at
    their first HOST. This changes no machine: run `deliver` next.
    """
    from clientctl.tools.certificates.issuing import AUTHORITY_DAYS
    from clientctl.tools.machines.preparation import MachineFolders, set_up

    def write(certificates: "CertificateDirectory") -> None:
        is_new = not certificates.exists
        file = _edited(certificates, _holders(added), remove, {"cluster": cluster, "backup": backup})
        changes = set_up(certificates, file, days)
        description = file.description()
        for machine in description.machines:
            write_line(f"{directory / machine.name}")
        if is_new:
            say(f"Wrote {file.path}. Keep {directory} secret, and back it up.")
            granted_days = min(days, AUTHORITY_DAYS)
            say(f"Certificates last {granted_days:g} days: enable raftd-renewal.timer on this machine.")
        else:
            print_changes(changes)
        retiring = MachineFolders(certificates, description, days).retiring()
        for node in retiring:
            say(f"{node.name}: stays valid until `clientctl deliver` has removed its member")
        if not changes and not retiring:
            say(f"The folders match {file.path}.")
        elif any(machine.ssh for machine in description.machines):
            say(f"The machines get this from: clientctl deliver --dir {directory}")

    return run_in_directory(directory, write)


def _holders(flags: dict[str, tuple[str, ...]]) -> "list[Holder]":
    from clientctl.tools.certificates.issuing import Holder
    from raftd.shared.tls.identity import Role

    holders = []
    for role in (Role.NODE, Role.PROXY, Role.CLIENT, Role.ADMIN):
        for text in flags[role]:
            name, _, hosts = text.partition("=")
            if hosts and role is Role.ADMIN:
                raise click.UsageError(f"--admin {text}: give a name alone")
            holders.append(Holder(name, role, tuple(it.strip("[] ") for it in hosts.split(",") if it)))
    return holders


def _edited(
    certificates: "CertificateDirectory",
    added: "list[Holder]",
    removed: tuple[str, ...],
    values: dict[str, str | None],
) -> "DescriptionFile":
    """Return the directory's description with the flags' changes. Raises CertificatesRefused."""
    from clientctl.tools.certificates.authority import CertificatesRefused
    from clientctl.tools.certificates.issuing import check_holders
    from clientctl.tools.machines.description import DescriptionFile
    from clientctl.tools.machines.preparation import adopt

    check_holders(added)
    if both := sorted({it.name for it in added} & set(removed)):
        raise CertificatesRefused(f"{both[0]} is both added and removed; run setup once for each")
    file = DescriptionFile(certificates.directory)
    known: list[Holder] = []
    if certificates.exists:
        known = [*certificates.holders(), *certificates.holders(revoked=True)]
        file = file if file.exists else adopt(certificates)
    for name in removed:
        if not file.remove(name) and (name == "root" or name not in [it.name for it in known]):
            raise CertificatesRefused(f"--remove {name}: {file.path} has no such machine or person")
    for holder in added:
        file.add(holder)
    for setting, value in values.items():
        if value is not None:
            file.set(setting, value)
    return file


@_DIRECTORY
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
    settings: Settings, directory: Path, wait: float, new_cluster: bool, replace: tuple[str, ...]
) -> int:
    """Deliver each machine's folder over SSH, and make the cluster match DIR/cluster.toml.

    This starts new machines, adds and removes members one at a time, stops retired machines, and restarts
    nodes in turn if their settings have changed. It prints what it did on each machine, and exits with 3 if
    one failed. Run it again to resume. The variable RAFTD_SSH replaces the command ssh.
    """
    from clientctl.tools.certificates.authority import CertificatesRefused
    from clientctl.tools.certificates.issuing import CERTIFICATE_DAYS
    from clientctl.tools.machines.delivery import Delivery
    from clientctl.tools.machines.description import DescriptionFile
    from clientctl.tools.machines.preparation import MachineFolders

    failed = []

    def deliver(certificates: "CertificateDirectory") -> None:
        file = DescriptionFile(directory)
        if not file.exists:
            raise CertificatesRefused(f"{file.path} does not exist; give --dir, or run `clientctl setup`")
        folders = MachineFolders(certificates, file.description(), CERTIFICATE_DAYS)
        outcomes = Delivery(folders, wait, say, founds_again=new_cluster, replaced=replace).run()
        for name, outcome in outcomes.items():
            parts = [*outcome.changes, *([f"FAILED: {outcome.error}"] if outcome.error else [])]
            line = f"{name}: {'; '.join(parts) or 'up to date'}"
            write_line("".join(it if it.isprintable() else "?" for it in line))
            if outcome.error:
                failed.append(name)

    status = run_in_directory(directory, deliver)
    if failed:
        say_error(f"the delivery failed for {', '.join(failed)}")
    return NOT_DONE if failed else status
