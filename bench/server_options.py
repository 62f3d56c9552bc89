"""The options for the servers' endpoints, TLS and the user."""

import sys
from contextlib import suppress
from typing import Final, TypedDict

import click

from bench.config import PREFIX_BYTES_MAX
from bench.generator.credentials import Credentials
from clientctl.arguments.configured_client import command_settings
from clientctl.arguments.flags_and_toml import (
    DEFAULT_ENDPOINTS,
    FLAGS,
    is_text,
    name_and_password,
    parse_endpoints,
    parse_plaintext_networks,
    parse_user,
)
from clientctl.connection.link import dialling
from clientctl.tls import Tls, check_transport, networks_of


def _endpoints(
    context: click.Context, parameter: click.Parameter, text: str | None
) -> tuple[str, ...] | None:
    try:
        return None if text is None else parse_endpoints(text)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


def _prefix(context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    if text is not None and not (is_text(text) and len(text.encode()) <= PREFIX_BYTES_MAX):
        raise click.BadParameter(
            f"expected UTF-8 text of at most {PREFIX_BYTES_MAX} bytes", context, parameter
        )
    return text


PREFIX_OPTION: Final = click.option(
    "--prefix",
    callback=_prefix,
    help="Write under a new prefix inside this one, and delete it afterwards. If the user has no access to "
    "bench/, the default is one of the user's own prefixes.",
)
SERVER_PARAMETERS: Final = ("endpoints", "cacert", "cert", "key", "user", "config_file", "plaintext_networks")
SERVERS: Final = (
    click.option(
        "--endpoints",
        callback=_endpoints,
        metavar="HOST:PORT,…",
        help="Server addresses. Connections are spread across them. The connection settings default to "
        "clientctl's: its environment variables, then the machine's configuration file, then "
        "127.0.0.1:2379.",
    ),
    click.option(
        "--config-file", type=click.Path(exists=True, dir_okay=False), help="clientctl's configuration file."
    ),
    *(
        click.option(f"--{name}", type=click.Path(exists=True, dir_okay=False), help=about)
        for name, about in (
            ("cacert", "CA certificates for verifying servers; enables TLS."),
            ("cert", "Client certificate."),
            ("key", "Private key for --cert."),
        )
    ),
    click.option(
        "--plaintext-networks",
        type=parse_plaintext_networks,
        default="",
        metavar="CIDR,…",
        help=FLAGS["plaintext_networks"].help,
    ),
    click.option(
        "--user",
        type=parse_user,
        default="",
        metavar="NAME[:PASSWORD]",
        help="Log in as this user. If no password is included, it is read from CLIENTCTL_PASSWORD or "
        "prompted for.",
    ),
)


class ServerOptions(TypedDict):
    """The values of `SERVERS`."""

    endpoints: tuple[str, ...] | None
    config_file: str | None
    cacert: str | None
    cert: str | None
    key: str | None
    plaintext_networks: str
    user: str


def has_configured_cluster() -> bool:
    """True if clientctl's variables or files name endpoints."""
    with suppress(ValueError):  # settings that cannot be read name none
        return "endpoints" in command_settings({})
    return False


def find_cluster(options: ServerOptions) -> tuple[tuple[str, ...], Credentials]:
    """Return the endpoints and the validated credentials. What is not given comes from where clientctl takes
    it. Raises UsageError."""
    given = {name: value for name, value in options.items() if value and name in SERVER_PARAMETERS}
    try:
        settings = command_settings(given)
        endpoints = settings.get("endpoints", DEFAULT_ENDPOINTS)
        tls = Tls(*(settings.get(name, "") for name in ("cacert", "cert", "key"))) or None
        networks = settings.get("plaintext_networks", "")
        check_transport(endpoints, tls, networks_of(networks))
        dialling(tls)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    user, configured_password = name_and_password(settings.get("user", ""), settings.get("password", ""))
    password = configured_password or ""
    if configured_password == "":  # identified by the certificate
        user = ""
    if user and not password:
        if not sys.stdin.isatty():
            raise click.UsageError(f"--user {user} needs a password: set CLIENTCTL_PASSWORD")
        password = click.prompt(f"Password for {user}", hide_input=True, err=True)
    return endpoints, Credentials(tls, user, password if user else "", networks)
