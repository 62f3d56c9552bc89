"""Reads a client's arguments from the same sources as the `clientctl` command's settings."""

import math
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypedDict

from clientctl.arguments.default_timeouts import TIMEOUT_S
from clientctl.arguments.durations import Duration
from clientctl.arguments.flags_and_toml import DEFAULT_ENDPOINTS, name_and_password, read_config_file
from clientctl.arguments.precedence import choose_settings, find_sources
from clientctl.tls import Tls

_CLIENT_SETTINGS: Final = (
    *("endpoints", "timeout", "dial_timeout", "user", "password"),
    *("cacert", "cert", "key", "insecure_transport", "discovery_srv", "plaintext_networks"),
)


class Arguments(TypedDict):
    endpoints: Sequence[str]
    timeout: Duration
    dial_timeout: Duration
    tls: Tls
    user: str
    password: str
    plaintext_networks: Sequence[str]


def arguments_of(
    path: str | os.PathLike[str] | None, timeout: Duration | None, user: str, password: str
) -> Arguments:
    """Return the arguments for a client. See `Client.from_config`."""
    given: dict[str, Any] = {name: value for name, value in (("user", user), ("password", password)) if value}
    if path is not None:
        if not os.fspath(path):
            raise ValueError("path is empty; to use the default settings, leave it out")
        given["config_file"] = os.fspath(path)
    values = command_settings(given)
    tls = Tls(*(values.get(name, "") for name in ("cacert", "cert", "key")))
    if not (values.get("insecure_transport", True) or tls):
        raise ValueError("insecure-transport is false, but no certificates are set: set cacert")
    name, configured_password = name_and_password(values.get("user", ""), values.get("password", ""))
    password = password or configured_password or ""
    if name and not password and configured_password is None:
        raise ValueError(f"user {name!r} needs a password: set CLIENTCTL_PASSWORD, or pass password=")
    return Arguments(
        endpoints=values.get("endpoints", DEFAULT_ENDPOINTS),
        timeout=values.get("timeout", TIMEOUT_S) if timeout is None else timeout,
        dial_timeout=values.get("dial_timeout", math.inf),
        tls=tls,
        user=name if password else "",  # a user without a password is identified by a certificate
        password=password,
        plaintext_networks=values.get("plaintext_networks", ()),
    )


def command_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that `clientctl` would have with these flags, where `config_file` is a path. Raises
    ValueError."""
    if "config_file" in given:
        given = {**given, "config_file": read_config_file(given["config_file"])}
    return choose_settings(find_sources(given, _CLIENT_SETTINGS))
