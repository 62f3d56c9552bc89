"""The `setup` command, which makes the folders match a cluster's description."""

import shlex
from pathlib import Path

import click

from clientctl.cli.command import subcommand
from clientctl.cli.machines import plans
from clientctl.cli.options import DAYS, Directory
from clientctl.cli.output.streams import say, write_line
from clientctl.cli.root import root
from clientctl.cli.security.certs import print_changes, run_in_directory
from clientctl.cli.settings import Settings
from raftd.shared.settings.units import format_duration
lazy from clientctl.tools.certificates.issuing import (
    CA_DAYS,
    RENEWED_DAYS_MIN,
    CertificateDirectory,
    Holder,
    check_holders,
)
lazy from clientctl.tools.machines.describe.description import Description, DescriptionFile
lazy from clientctl.tools.machines.describe.preparation import MachineFolders, adopt, set_up
lazy from clientctl.tools.machines.errors import InvalidSetup
lazy from clientctl.tools.machines.rebuilding import rebuild
lazy from raftd.shared.tls.identity import Role


@subcommand(root, "setup")
@click.option("--node", multiple=True, metavar="NAME=HOST[,HOST]", help="A raftd node. May be repeated.")
@click.option("--proxy", multiple=True, metavar="NAME=HOST[,HOST]", help="A proxyd. May be repeated.")
@click.option(
    "--client",
    multiple=True,
    metavar="NAME[=HOST]",
    help="An application's machine or, without HOST, a person who may read and write keys. May be repeated.",
)
@click.option(
    "--admin", multiple=True, metavar="NAME", help="A person who may administer the cluster. May be repeated."
)
@click.option("--remove", multiple=True, metavar="NAME", help="Retire a machine or person. May be repeated.")
@click.option(
    "--backup",
    metavar="URL",
    help=(
        "Where to store the backup. The uploader runs on the first proxy, or on the first node if there is "
        "no proxy."
    ),
)
@click.option(
    "--nginx",
    type=int,
    is_flag=False,
    flag_value=2,
    metavar="[COUNT]",
    help=(
        "Run NGINX on each proxy's machine, in front of COUNT proxyd processes (two if COUNT is omitted). 0 "
        "turns it off."
    ),
)
@click.option("--cluster", help="The name of a new cluster.  Default: raftd-cluster.")
@click.option(
    "--ssh-user",
    metavar="USER",
    help="The user to log in to the machines as, who must be able to use sudo.  Default: root.",
)
@click.option(
    "--ssh-key",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True),
    metavar="FILE",
    help="The SSH private key to log in with.  Default: the key that ssh chooses.",
)
@click.option(
    "--ssh",
    multiple=True,
    metavar="NAME=[USER@]HOST[:PORT]",
    help="A machine's SSH address, if it differs from its first HOST. May be repeated.",
)
@click.option(
    "--renew-on",
    metavar="NAME",
    help=(
        "The machine that renews all certificates daily. It receives a copy of the CA keys. Use '' for none."
    ),
)
@click.option("--lifetime", type=DAYS, help="Lifetime of all certificates from now on.  Default: 30d.")
@click.option(
    "--dir",
    "directory",
    type=Directory(),
    metavar="DIR",
    default="certs",
    show_default=True,
    help="The directory that holds cluster.toml, the machines' folders and the CA keys.",
)
@click.option("--days", type=DAYS, help="Lifetime of the certificates that this run issues or extends.")
@click.option(
    "--rebuild-from",
    metavar="[USER@]HOST[:PORT]",
    help="Rebuild a lost DIR from the --renew-on machine. Give the SSH flags as well.",
)
def _setup(
    settings: Settings,
    rebuild_from: str | None,
    remove: tuple[str, ...],
    backup: str | None,
    nginx: int | None,
    cluster: str | None,
    ssh_user: str | None,
    ssh_key: str | None,
    ssh: tuple[str, ...],
    renew_on: str | None,
    lifetime: float | None,
    directory: Path,
    days: float | None,
    **added: tuple[str, ...],
) -> int:
    """The flags edit DIR/cluster.toml. New machines and people in that file get a folder, and the
    certificates of those that were removed are revoked. Each machine is reached at its first HOST. This
    command does not change any machine: run `deliver` next.
    """
    new_settings = {"cluster": cluster, "backup": backup, "ssh-user": ssh_user, "ssh-key": ssh_key}
    new_settings |= {"renew-on": renew_on, "lifetime": None if lifetime is None else f"{lifetime:g}d"}

    def write(certificates: CertificateDirectory) -> None:
        is_new = not certificates.exists
        if rebuild_from is not None:
            destinations = dict(map(_split_destination, ssh))
            rebuild(directory, rebuild_from, ssh_user or "", ssh_key or "", destinations, plans.progress)
        file = _edit_description(certificates, _parse_holders(added), remove, new_settings)
        if nginx is not None:
            file.set("nginx", nginx or None)
        for name, destination in map(_split_destination, ssh):
            file.set_ssh(name, destination)
        description = file.description()
        changes_renewal = renew_on is not None or lifetime is not None
        if changes_renewal and description.renew_on and description.certificate_days < RENEWED_DAYS_MIN:
            raise click.UsageError(
                "certificates must stay valid even if the daily renewal fails for several days; give "
                f"--lifetime {RENEWED_DAYS_MIN}d or more"
            )
        granted_days = days or description.certificate_days
        changes = set_up(certificates, file, granted_days)
        for machine in description.machines:
            write_line(f"{directory / machine.name}")
        if is_new:
            say(f"Wrote {file.path}. Keep {directory} secret, and back it up.")
        print_changes(changes, only_warnings=is_new)
        if is_new or changes_renewal:
            say(_cost_of_renewal(description, granted_days))
        _say_what_is_next(
            MachineFolders(certificates, description, granted_days),
            file.path,
            has_changed=bool(changes) or changes_renewal,
        )

    return run_in_directory(directory, write)


def _say_what_is_next(folders: MachineFolders, file: Path, *, has_changed: bool) -> None:
    retiring = folders.retiring()
    for node in retiring:
        say(f"{node.name}: stays valid until `clientctl deliver` has removed its member")
    if not has_changed and not retiring:
        say(f"The folders match {file}.")
    elif any(machine.ssh for machine in folders.description.machines):
        say(f"To apply this to the machines, run: clientctl deliver --dir {shlex.quote(str(file.parent))}")


def _split_destination(text: str) -> tuple[str, str]:
    name, equals, destination = text.partition("=")
    if not equals:
        raise click.UsageError(f"--ssh {text}: give NAME=[USER@]HOST, such as n1=203.0.113.11")
    return name, destination


def _cost_of_renewal(description: Description, days: float) -> str:
    """Say how the certificates stay valid, and what that choice costs."""
    days = min(days, CA_DAYS)
    lifetime = f"{days:g} days" if days > 1 and days % 1 == 0 else format_duration(round(days * 86_400))
    opening = f"Certificates last {lifetime}"
    if name := description.renew_on:
        return (
            f"{opening}, and {name} renews them daily. To allow this, `deliver` copies the CA keys to "
            f"{name}: anyone who controls that machine can assume any identity in the cluster."
        )
    if description.lifetime_days:
        return (
            f"{opening}: run `setup` and `deliver` during the last third of that time, or the cluster will "
            "stop. The CA keys stay on this computer, but a stolen server key can be used to impersonate "
            "that server until its certificate expires."
        )
    return (
        f"{opening}, and then the cluster stops. To prevent this, give --renew-on NAME to have a machine "
        "renew them (it receives the CA keys); or give --lifetime 1825d (a stolen key then stays valid for "
        "just as long); or enable raftd-renewal.timer on this machine (which must then stay on)."
    )


def _parse_holders(flags: dict[str, tuple[str, ...]]) -> list[Holder]:
    holders = []
    for role in (Role.NODE, Role.PROXY, Role.CLIENT, Role.ADMIN):
        for text in flags[role]:
            name, _, hosts = text.partition("=")
            if hosts and role is Role.ADMIN:
                raise click.UsageError(f"--admin {text}: give only a name")
            holders.append(Holder(name, role, tuple(host.strip("[] ") for host in hosts.split(",") if host)))
    return holders


def _edit_description(
    certificates: CertificateDirectory,
    added: list[Holder],
    removed: tuple[str, ...],
    new_settings: dict[str, str | None],
) -> DescriptionFile:
    """Return the directory's description with the flags' changes. Raises CertificatesRefused."""
    check_holders(added)
    if contradictory := sorted({machine.name for machine in added} & set(removed)):
        raise InvalidSetup(f"{contradictory[0]} is both added and removed; run setup once for each")
    file = DescriptionFile(certificates.directory)
    issued_holders: list[Holder] = []
    if certificates.exists:
        issued_holders = [*certificates.holders(), *certificates.holders(revoked=True)]
        file = file if file.exists else adopt(certificates)
    for name in removed:
        if not file.remove(name) and (
            name == "root" or name not in [machine.name for machine in issued_holders]
        ):
            raise InvalidSetup(f"--remove {name}: {file.path} has no such machine or person")
    for holder in added:
        file.add(holder)
    for setting, value in new_settings.items():
        if value is not None:
            file.set(setting, value)
    return file
