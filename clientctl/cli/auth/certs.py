"""The verbs certs init, issue, renew, revoke and show: the authorities and certificates of a cluster.

They need no server. They run on the machine that keeps the authorities' keys.
"""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from clientctl.cli.command import subgroup, verb
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error, write, write_line
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.certificates import CertificateDirectory, Holder

_Decorated = TypeVar("_Decorated", bound=Callable[..., Any])

_DAYS = click.option(
    "--days", type=click.FloatRange(min=0, min_open=True), default=30.0, show_default=True, help="Lifetime."
)


def add_verbs(group: click.Group) -> None:
    """Add the verb certs to the root command."""
    certs = subgroup("certs", "Make, renew and revoke the certificates of a cluster.")
    group.add_command(certs)
    authority_days = click.option(
        "--authority-days",
        type=click.FloatRange(min=0, min_open=True),
        default=1825.0,
        show_default=True,
        help="Lifetime of the authorities.",
    )
    cluster = click.option(
        "--cluster",
        default="raftd-cluster",
        show_default=True,
        help="The nodes' --initial-cluster-token. Certificates of another cluster are refused.",
    )
    names = click.argument("names", metavar="[NAME]...", nargs=-1)
    everybody = click.option("--all", "everybody", is_flag=True, help="Renew all, due or not.")
    verb(certs, "init")(_directory(cluster(_holders(_DAYS(authority_days(_init))))))
    verb(certs, "issue")(_directory(_holders(_DAYS(_issue))))
    verb(certs, "renew")(_directory(names(everybody(_DAYS(_renew)))))
    verb(certs, "revoke")(_directory(click.argument("name")(_revoke)))
    verb(certs, "show")(_directory(_show))


def _directory(function: _Decorated) -> _Decorated:
    return click.option(
        "--dir",
        "directory",
        type=click.Path(file_okay=False, path_type=Path),
        metavar="DIR",
        default="certs",
        show_default=True,
        help="Directory with the certificates; it has a folder for each holder.",
    )(function)


def _holders(function: _Decorated) -> _Decorated:
    for flag, metavar, about in reversed(
        (
            (
                "--node",
                "NAME=HOST[,HOST]",
                "The --name of a raftd node, and the hosts at which it is dialled.",
            ),
            ("--proxy", "NAME=HOST[,HOST]", "A proxyd, and the hosts at which clients dial it."),
            ("--client", "NAME", "A client that may read and write keys."),
            ("--admin", "NAME", "A client that may also hash histories and move the leader."),
        )
    ):
        function = click.option(flag, multiple=True, metavar=metavar, help=f"{about} May be repeated.")(
            function
        )
    return function


def _init(
    settings: Settings,
    directory: Path,
    cluster: str,
    node: tuple[str, ...],
    proxy: tuple[str, ...],
    client: tuple[str, ...],
    admin: tuple[str, ...],
    days: float,
    authority_days: float,
) -> int:
    """Make the authorities of a new cluster, and certificates for the given holders."""
    holders = _named(node, proxy, client, admin)

    def init(kept: "CertificateDirectory") -> None:
        kept.init(cluster, holders, days, authority_days)
        say(f"Keep {directory}/authorities secret, and do not copy it to the cluster's machines.")
        _tell_made(directory, (holder.name for holder in holders))

    return _do(directory, init)


def _issue(
    settings: Settings,
    directory: Path,
    node: tuple[str, ...],
    proxy: tuple[str, ...],
    client: tuple[str, ...],
    admin: tuple[str, ...],
    days: float,
) -> int:
    """Make certificates for more holders, or new ones for known holders, for example with other hosts."""
    holders = _named(node, proxy, client, admin)
    if not holders:
        raise click.UsageError("give --node, --proxy, --client or --admin")

    def issue(kept: "CertificateDirectory") -> None:
        for holder in holders:
            kept.issue(holder, days)
            _tell_made(directory, [holder.name])

    return _do(directory, issue)


def _renew(settings: Settings, directory: Path, names: tuple[str, ...], everybody: bool, days: float) -> int:
    """Make new certificates for the holders NAME, or for all with less than a third of the lifetime left."""

    def renew(kept: "CertificateDirectory") -> None:
        renewed = kept.renew(names, days, all_of_them=everybody)
        _tell_made(directory, renewed)
        if not renewed:
            say("No certificate is due.")

    return _do(directory, renew)


def _revoke(settings: Settings, directory: Path, name: str) -> int:
    """Revoke all certificates of the holder NAME, and write new revocation lists for nodes and proxies."""

    def revoke(kept: "CertificateDirectory") -> None:
        for path in kept.revoke(name):
            write_line(f"{path}")
        say("Copy client.crl and peer.crl to the nodes and proxies, which then read them within seconds.")

    return _do(directory, revoke)


def _show(settings: Settings, directory: Path) -> int:
    """Show all certificates and authorities: identity, end, and state (valid, due, expired or revoked)."""
    from clientctl.cli.output import replies

    def show(kept: "CertificateDirectory") -> None:
        rows = [_texts(*row) for row in kept.show()]
        rows += [_texts("authorities", kind, "", end, state) for kind, end, state in kept.authorities()]
        if settings.write_out == "json":
            keys = ("holder", "kind", "identity", "expires", "state")
            shown = [dict(zip(keys, row, strict=True)) for row in rows]
            write(replies.json_line(shown))
        elif settings.write_out == "table":
            headings = ("HOLDER", "KIND", "IDENTITY", "EXPIRES", "STATE")
            write(replies.table(headings, rows))
        else:
            write(replies.simple_lines(rows))

    return _do(directory, show, changes=False)


def _texts(name: str, kind: str, identity: object, expires: datetime, state: str) -> list[str]:
    return [name, kind, str(identity), expires.strftime("%Y-%m-%dT%H:%M:%SZ"), state]


def _tell_made(directory: Path, names: Iterable[str]) -> None:
    for name in names:
        write_line(f"{directory / name}")


def _named(
    nodes: Iterable[str], proxies: Iterable[str], clients: Iterable[str], admins: Iterable[str]
) -> "list[Holder]":
    from clientctl.certificates import Holder
    from raftd.shared.transport.tls.identity import Role

    holders = []
    for role, texts in (
        (Role.NODE, nodes),
        (Role.PROXY, proxies),
        (Role.CLIENT, clients),
        (Role.ADMIN, admins),
    ):
        for text in texts:
            name, equals, hosts = text.partition("=")
            if bool(equals) != (role in (Role.NODE, Role.PROXY)):
                wanted = "a name alone" if equals else "NAME=HOST[,HOST]"
                raise click.UsageError(f"--{role} {text}: give {wanted}")
            holders.append(Holder(name, role, tuple(host for host in hosts.split(",") if host)))
    return holders


def _do(directory: Path, operate: "Callable[[CertificateDirectory], None]", *, changes: bool = True) -> int:
    from clientctl.certificates import CertificateDirectory
    from clientctl.internal.certificate_authority import CertificatesRefused

    try:
        kept = CertificateDirectory(directory)
        with kept.alone() if changes else nullcontext():
            operate(kept)
    except CertificatesRefused as refused:
        say_error(str(refused))
        return NOT_DONE
    except OSError as error:
        say_error(f"{error.filename or directory}: {error.strerror}")
        return NOT_DONE
    return DONE
