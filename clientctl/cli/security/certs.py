"""The `certs` commands, which manage a cluster's certificates.

They need no server, and run on the machine that holds the certificate authorities' keys.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import Any
lazy import secrets

import click

from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.options import DAYS, Directory
from clientctl.cli.output.formats import COLUMN_FORMATS
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error, write, write_line
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.output import replies
lazy from clientctl.files.output_file import names_standard_output, write_output
lazy from clientctl.tools.certificates.ca import CertificatesRefused
lazy from clientctl.tools.certificates.issuing import OPERATOR, OPERATOR_FOLDER, CertificateDirectory, Holder
lazy from clientctl.tools.machines.describe.description import DescriptionFile
lazy from clientctl.tools.machines.describe.preparation import Change, MachineFolders, set_up
lazy from clientctl.tools.machines.system_python.host import Refused
lazy from raftd.shared.tls.identity import Role

_PASSWORD_BYTES = 12
_DAYS = click.option(
    "--days",
    type=DAYS,
    help="Lifetime of the certificates.  Default: the value of `setup --lifetime`, or 30d.",
)


GROUP = subgroup(root, "certs")


def _directory_option[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    return click.option(
        "--dir",
        "directory",
        type=Directory(),
        metavar="DIR",
        default="certs",
        show_default=True,
        help="The certificate directory, which has a folder for each holder.",
    )(function)


def _holder_options[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    options = (
        ("--node", "NAME=HOST[,HOST]", "The --name of a raftd node, and the hosts at which it is reached."),
        ("--proxy", "NAME=HOST[,HOST]", "A proxyd, and the hosts at which clients reach it."),
        ("--client", "NAME", "A client that may read and write keys."),
        ("--admin", "NAME", "A client that may also manage members, snapshots and alarms."),
    )
    for flag, metavar, help_text in reversed(options):
        add_option = click.option(flag, multiple=True, metavar=metavar, help=f"{help_text} May be repeated.")
        function = add_option(function)
    return function


@subcommand(GROUP, "init")
@_directory_option
@click.option(
    "--cluster",
    default="raftd-cluster",
    show_default=True,
    help="The nodes' --initial-cluster-token. Certificates issued for another cluster are rejected.",
)
@_holder_options
@_DAYS
@click.option(
    "--authority-days",
    "ca_days",
    type=DAYS,
    default="1825d",
    show_default=True,
    help="Lifetime of the CAs.",
)
def _init(
    settings: Settings,
    directory: Path,
    cluster: str,
    node: tuple[str, ...],
    proxy: tuple[str, ...],
    client: tuple[str, ...],
    admin: tuple[str, ...],
    days: float | None,
    ca_days: float,
) -> int:
    """Create the certificate authorities of a new cluster, and issue certificates to the given holders.

    This writes certificates only. For machines with systemd, use `setup`.
    """
    holders = _parse_holders(node, proxy, client, admin)

    def init(certificates: CertificateDirectory) -> None:
        certificates.init(cluster, holders, days or certificates.default_days, ca_days)
        say(f"Keep {directory}/authorities secret, and do not copy it to the cluster's machines.")
        _print_folders(directory, (holder.name for holder in holders))

    return run_in_directory(directory, init)


@subcommand(GROUP, "issue")
@_directory_option
@_holder_options
@_DAYS
def _issue(
    settings: Settings,
    directory: Path,
    node: tuple[str, ...],
    proxy: tuple[str, ...],
    client: tuple[str, ...],
    admin: tuple[str, ...],
    days: float | None,
) -> int:
    """Issue certificates to new holders, or reissue them to existing ones, for example with different hosts.

    In a directory created by `setup`, this also adds them to cluster.toml, and updates all folders.
    """
    holders = _parse_holders(node, proxy, client, admin)
    if not holders:
        raise click.UsageError("give --node, --proxy, --client or --admin")

    def issue(certificates: CertificateDirectory) -> None:
        file = DescriptionFile(directory)
        granted_days = days or certificates.default_days
        if file.exists:
            for holder in holders:
                if holder.name != OPERATOR:
                    file.add(holder)
            # This raises if the new description is invalid, before any certificate is issued.
            MachineFolders(certificates, file.description(), granted_days).changes()
        for holder in holders:
            certificates.issue(holder, granted_days)
            _print_folders(directory, [holder.name])
        if file.exists:
            print_changes(set_up(certificates, file, granted_days))

    return run_in_directory(directory, issue)


@subcommand(GROUP, "renew")
@_directory_option
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--all", "renew_all", is_flag=True, help="Renew all certificates, even those that are not due.")
@_DAYS
def _renew(
    settings: Settings, directory: Path, names: tuple[str, ...], renew_all: bool, days: float | None
) -> int:
    """Renew the certificates of the holders NAME, or all that have less than a third of their lifetime left.

    They get new keys, so their whole folders must be delivered. `extend` keeps the keys.
    """

    def renew(certificates: CertificateDirectory) -> None:
        renewed = certificates.renew(names, days or certificates.default_days, all_of_them=renew_all)
        certificates.refresh_shared_operator()
        _print_folders(directory, renewed)
        if not renewed:
            say("No certificate is due for renewal.")
        elif any((directory / name / "ssh-destination").exists() for name in renewed):
            say("The keys have changed: raftd-renewal will fail until you run `clientctl deliver`.")

    return run_in_directory(directory, renew)


@subcommand(GROUP, "extend")
@_directory_option
@click.argument("folders", metavar="[FOLDER]...", nargs=-1, type=click.Path(path_type=Path))
@click.option(
    "--days",
    type=DAYS,
    help=(
        "New lifetime.  Default: the same as for `issue`, but at least 7d, and no less than the remaining "
        "lifetime."
    ),
)
def _extend(settings: Settings, directory: Path, folders: tuple[Path, ...], days: float | None) -> int:
    """Give the certificates of all holders, or those in each FOLDER, a new lifetime with the same keys.

    Only the .crt files change, and they are public. Revoked holders are skipped.
    """

    def extend(certificates: CertificateDirectory) -> None:
        for folder in folders or certificates.folders():
            if certificates.extend(folder, days):
                write_line(f"{folder}")
            else:
                say(f"{folder} is revoked, and was not extended.")
        certificates.refresh_shared_operator()

    return run_in_directory(directory, extend)


@subcommand(GROUP, "revoke")
@_directory_option
@click.argument("name")
def _revoke(settings: Settings, directory: Path, name: str) -> int:
    """Revoke all certificates of the holder NAME, and write new revocation lists for nodes and proxies.

    NAME is also removed from cluster.toml. Unlike `setup --remove`, this revokes a node even if it is still a
    member.
    """

    def revoke(certificates: CertificateDirectory) -> None:
        for path in certificates.revoke(name):
            write_line(f"{path}")
        file = DescriptionFile(directory)
        if file.exists:
            file.remove(name)
            file.save()
            say("Run `clientctl setup` and `clientctl deliver`, to distribute the revocation to the servers.")
        elif directory / name / OPERATOR_FOLDER in certificates.shared_operator_folders():
            say(
                f"{name} also has the operator key {OPERATOR}, which is shared by all servers and is still "
                "valid. Run `clientctl setup` and `clientctl deliver` to replace it."
            )
        else:
            say("Copy client.crl and peer.crl to the nodes and proxies, which reload them within seconds.")

    return run_in_directory(directory, revoke)


@subcommand(GROUP, "export")
@_directory_option
@click.argument("name")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def _export(settings: Settings, directory: Path, name: str, file: Path) -> int:
    """Write the certificate and key of the person NAME to FILE, such as alice.p12, for a browser.

    The file is in PKCS #12 format, and its password is printed.
    """
    if names_standard_output(file):
        raise click.UsageError("standard output is used for the password; name a file")

    def export(certificates: CertificateDirectory) -> None:
        password = secrets.token_hex(_PASSWORD_BYTES)
        write_output(file, certificates.export(name, password), 0o600)
        say(f"Import {file} into the browser, and trust {directory / name}/server-ca.crt. The password is:")
        write_line(password)

    return run_in_directory(directory, export, changes=False)


@subcommand(GROUP, "show", formats=COLUMN_FORMATS)
@_directory_option
def _show(settings: Settings, directory: Path) -> int:
    """Show all certificates and CAs: identity, expiry, and state (valid, due, expired or revoked)."""

    def show(certificates: CertificateDirectory) -> None:
        rows = [_row(*row) for row in certificates.show()]
        rows += [_row("authorities", kind, "", end, state) for kind, end, state in certificates.ca_states()]
        keys = ("holder", "kind", "identity", "expires", "state")
        headings = [key.upper() for key in keys]
        if settings.write_out == "json":
            objects = [dict(zip(keys, row, strict=True)) for row in rows]
            write(replies.json_line(objects))
        elif settings.write_out == "table":
            write(replies.table(headings, rows))
        else:
            write(replies.simple_lines([headings, *rows]))

    return run_in_directory(directory, show, changes=False)


def _row(name: str, kind: str, identity: object, expires: datetime, state: str) -> list[str]:
    return [name, kind, str(identity), expires.strftime("%Y-%m-%dT%H:%M:%SZ"), state]


def print_changes(changes: Sequence[Change], *, only_warnings: bool = False) -> None:
    """Say what has changed, in one line for each folder, and what has become of the operator's own lines."""
    if not only_warnings:
        by_name: dict[str, list[str]] = {}
        for change in changes:
            by_name.setdefault(change.name, []).append(change.text)
        for name, texts in by_name.items():
            say(f"{name}: {'; '.join(texts)}")
    for warning in filter(None, (change.warning for change in changes)):
        say(f"Warning: {warning}.")


def _print_folders(directory: Path, names: Iterable[str]) -> None:
    for name in names:
        write_line(f"{directory / name}")


def _parse_holders(
    nodes: Iterable[str], proxies: Iterable[str], clients: Iterable[str], admins: Iterable[str]
) -> list[Holder]:
    holders = []
    for role, texts in (
        (Role.NODE, nodes),
        (Role.PROXY, proxies),
        (Role.CLIENT, clients),
        (Role.ADMIN, admins),
    ):
        for text in texts:
            name, equals, hosts = text.partition("=")
            needs_hosts = role in (Role.NODE, Role.PROXY)
            if bool(equals) != needs_hosts:
                expected = "NAME=HOST[,HOST]" if needs_hosts else "only a name"
                raise click.UsageError(f"--{role} {text}: give {expected}")
            holders.append(Holder(name, role, tuple(host for host in hosts.split(",") if host)))
    return holders


def run_in_directory(
    directory: Path, operate: Callable[[CertificateDirectory], None], *, changes: bool = True
) -> int:
    """Call `operate`, with the directory locked if it `changes`. Print any error, and return the exit
    status."""
    try:
        certificates = CertificateDirectory(directory)
        with certificates.alone() if changes else nullcontext():
            operate(certificates)
    except (CertificatesRefused, Refused) as refused:
        say_error(str(refused))
        return NOT_DONE
    except OSError as error:
        say_error(f"{error.filename or directory}: {error.strerror}")
        return NOT_DONE
    return DONE
