"""The options for the servers' endpoints and TLS."""

from typing import Any, Final

import click

from clientctl.arguments.flags_and_toml import parse_endpoints
from clientctl.connection.link import dialling
from clientctl.tls import Tls, check_transport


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
)


def take_tls(flags: dict[str, Any]) -> Tls | None:
    """Remove the TLS options from `flags`, and return them validated. Raises UsageError."""
    tls = Tls(*(flags.pop(name) or "" for name in ("cacert", "cert", "key"))) or None
    try:
        check_transport(flags["endpoints"], tls)
        dialling(tls)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return tls
