"""The `setup` command, which writes the configuration and certificates of a new cluster's machines."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from clientctl.cli.auth.certs import run_in_directory
from clientctl.cli.command import subcommand
from clientctl.cli.options import DAYS
from clientctl.cli.output.streams import say, write_line
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.certificates import CertificateDirectory


def add_commands(group: click.Group) -> None:
    """Add `setup` to the root command."""
    subcommand(group, "setup")(_setup)


@click.option("--node", multiple=True, metavar="NAME=HOST[,HOST]", help="A raftd node. May be repeated.")
@click.option("--proxy", multiple=True, metavar="NAME=HOST[,HOST]", help="A proxyd. May be repeated.")
@click.option(
    "--client", multiple=True, metavar="NAME=HOST", help="An application's machine. May be repeated."
)
@click.option(
    "--backup", default="", metavar="URL", help="Where the first proxy, or else node, keeps a backup."
)
@click.option("--cluster", default="raftd-cluster", show_default=True, help="The cluster's name.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    default="certs",
    show_default=True,
    help="Where to write the folders, and the authorities' keys.",
)
@click.option(
    "--days",
    type=DAYS,
    default="30d",
    show_default=True,
    help="Lifetime of the certificates.",
)
def _setup(
    settings: Settings,
    node: tuple[str, ...],
    proxy: tuple[str, ...],
    client: tuple[str, ...],
    backup: str,
    cluster: str,
    directory: Path,
    days: float,
) -> int:
    """Write a folder for each machine of a new cluster, with its configuration and certificates.

    Copy each folder to its machine, and run `deploy/install.sh FOLDER` there. Machines are dialled at their
    first HOST.
    """
    from clientctl.certificates import AUTHORITY_DAYS, Holder
    from clientctl.machine_folders import OPERATOR, Plan, write_machine_folders
    from raftd.shared.tls.identity import Role

    machines = []
    for role, texts in ((Role.NODE, node), (Role.PROXY, proxy), (Role.CLIENT, client)):
        for text in texts:
            name, _, hosts = text.partition("=")
            machines.append(Holder(name, role, tuple(it.strip("[] ") for it in hosts.split(",") if it)))

    def write(certificates: "CertificateDirectory") -> None:
        write_machine_folders(certificates, Plan(cluster, machines, backup), days)
        for machine in machines:
            write_line(f"{directory / machine.name}")
        say("Copy each folder to its machine, and run there: deploy/install.sh FOLDER")
        say(f"Then check from here: clientctl --config-file {directory / OPERATOR}/clientctl.toml doctor")
        granted_days = min(days, AUTHORITY_DAYS)
        say(
            f"Keep {directory} secret. "
            f"Certificates last {granted_days:g} days: enable raftd-renewal.timer on this machine."
        )

    return run_in_directory(directory, write)
