"""The options for the servers' endpoints, TLS and the user."""

import os
import sys
from typing import Any, Final

import click

from bench.generator.credentials import Credentials
from clientctl.arguments.flags_and_toml import (
    FLAGS,
    parse_endpoints,
    parse_plaintext_networks,
    parse_user,
    variables_of,
)
from clientctl.connection.link import dialling
from clientctl.tls import Tls, check_transport, networks_of


def _endpoints(context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...]:
    try:
        return parse_endpoints(text)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


SERVERS: Final = (
    click.option(
        "--endpoints",
        callback=_endpoints,
        default="127.0.0.1:2379",
        show_default=True,
        metavar="HOST:PORT,…",
        help="Servers; connections are spread across them.",
    ),
    *(
        click.option(f"--{name}", type=click.Path(exists=True, dir_okay=False), help=about)
        for name, about in (
            ("cacert", "CA certificates for verifying servers; enables TLS."),
            ("cert", "The clients' certificate."),
            ("key", "Its key."),
        )
    ),
    click.option(
        "--plaintext-networks",
        type=parse_plaintext_networks,
        default="",
        envvar=variables_of("plaintext_networks"),
        metavar="CIDR,…",
        help=FLAGS["plaintext_networks"].help,
    ),
    click.option(
        "--user",
        type=parse_user,
        default="",
        metavar="NAME[:PASSWORD]",
        help="Sign in as this user. Without a password, CLIENTCTL_PASSWORD has it, or it is asked for.",
    ),
)


def take_credentials(flags: dict[str, Any]) -> Credentials:
    """Remove the options for TLS and the user from `flags`, and return them validated. Raises UsageError."""
    tls = Tls(*(flags.pop(name) or "" for name in ("cacert", "cert", "key"))) or None
    networks = flags.pop("plaintext_networks")
    try:
        check_transport(flags["endpoints"], tls, networks_of(networks))
        dialling(tls)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    user, _, password = flags.pop("user").partition(":")
    if user and not (password := password or os.environ.get("CLIENTCTL_PASSWORD", "")):
        if not sys.stdin.isatty():
            raise click.UsageError(f"--user {user} needs a password: set CLIENTCTL_PASSWORD")
        password = click.prompt(f"Password of {user}", hide_input=True, err=True)
    return Credentials(tls, user, password if user else "", networks)
