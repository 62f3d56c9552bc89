"""The settings of a client, which are also the command's global flags: their names, their parsers, and the
TOML file. This module avoids slow imports.
"""

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple
lazy from pathlib import Path

from clientctl.arguments.endpoints import parse_endpoint
from raftd.shared.settings.units import parse_duration, parse_size
from raftd.shared.systems import IS_WINDOWS
lazy from raftd.shared.settings.configuration_files import ConfigurationError, read_toml
lazy from raftd.shared.settings.networks import parse_networks
lazy from raftd.shared.settings.secret_files import mode_if_exposed

DEFAULT_ENDPOINTS: Final = ("127.0.0.1:2379",)
INSTALLED_FILE: Final = "/etc/raftd/clientctl.toml"
"""The machine's settings. Login shells name it in CLIENTCTL_CONFIG_FILE, but sudo and cron do not."""
WriteOut = Literal["simple", "json", "fields", "protobuf", "table"]
_FORMATS = ("simple", "json", "fields", "protobuf", "table")
HERE: Final = "%(here)s"
"""In a path in a file of settings: the directory of that file."""
_NEVER_EMPTY: Final = ("CLIENTCTL_ENDPOINTS", "CLIENTCTL_CONFIG_FILE")


def name_and_password(user: str, password: str) -> tuple[str, str | None]:
    """Interpret --user and --password. As in etcdctl, a name may have colons if the password is separate.

    The password is None if it must be asked for, and empty for `NAME:`, who is identified by certificate.
    """
    name, separator, attached_password = user.partition(":")
    if password:
        has_colon_in_name = attached_password not in ("", password)
        return (user if has_colon_in_name else name), password
    return name, attached_password if separator else None


def variable_of(name: str) -> str:
    """Return the name of the environment variable that sets a flag, or "" if there is none.

    An empty variable counts as unset, except for those in `_NEVER_EMPTY`, which select the cluster. Their
    empty value is refused later. Otherwise `CLIENTCTL_ENDPOINTS=$UNSET` would silently select whichever
    cluster comes next in the order of precedence.
    """
    for variable in variables_of(name):
        if os.environ.get(variable) or (variable in _NEVER_EMPTY and variable in os.environ):
            return variable
    return ""


def installed_settings() -> dict[str, Any]:
    """Return the machine's settings, if it has any. Raises ValueError."""
    if IS_WINDOWS:  # on Windows, any user could create a file at that path
        return {}
    try:
        os.lstat(INSTALLED_FILE)
    except FileNotFoundError:
        return {}
    except OSError:  # `read_config_file` reports the cause
        pass
    return read_config_file(INSTALLED_FILE)


def variables_of(name: str) -> list[str]:
    """Return a flag's environment variables, in order of precedence."""
    own_variables = [f"CLIENTCTL_{name.upper()}"]
    if name == "config_file":
        return own_variables
    if name == "timeout":
        return [*own_variables, "CLIENTCTL_COMMAND_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"]
    if name == "plaintext_networks":  # one variable then suffices for a container and its health check
        return [*own_variables, "RAFTD_PLAINTEXT_NETWORKS"]
    return [*own_variables, f"ETCDCTL_{name.upper()}"]


def parse_interval(text: str) -> float:
    """Return the seconds in a positive duration. A bare number is seconds. Raises ValueError."""
    with suppress(ValueError):
        if seconds := parse_duration(text, "s"):
            return seconds
    raise ValueError(f"{text!r} is not a positive duration such as 300ms, 5s or 1h30m")


def described(parse: Callable[[str], Any], text: str) -> Any:
    """Call a parser of `raftd.shared.settings.units`. If it raises ValueError, add `text` to the message."""
    try:
        return parse(text)
    except ValueError as expected:
        raise ValueError(f"{text!r} is not {expected}") from None


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of endpoints. They are kept as written, because they appear in the output.

    Raises ValueError.
    """
    endpoints = tuple(part.strip() for part in text.split(",") if part.strip())
    if not endpoints:
        raise ValueError("must name at least one endpoint")
    for endpoint in endpoints:
        parse_endpoint(endpoint)
    return endpoints


def parse_write_out(text: str) -> str:
    """Return one of the output formats. Raises ValueError."""
    # etcdctl accepts -w=json as well as -w json and -wjson.
    text = text.removeprefix("=").lower()
    if text not in _FORMATS:
        raise ValueError(f"{text!r} is not one of {', '.join(_FORMATS)}")
    return text


def is_text(argument: str) -> bool:
    """True if an argument was valid UTF-8, so that it contains no surrogate escapes."""
    return argument.isascii() or not any("\udc80" <= character <= "\udcff" for character in argument)


def parse_user(text: str) -> str:
    """Validate `name` or `name:password`. Raises ValueError if the name is empty or the text is not UTF-8."""
    if text.startswith(":"):
        raise ValueError("must name a user")
    if not is_text(text):
        raise ValueError("it is not UTF-8 text")
    return text


def parse_path(text: str) -> str:
    """Return a path, unchanged. Raises ValueError if it is empty."""
    if not text:
        raise ValueError("must name a file")
    return text


def parse_boolean(text: str) -> bool:
    """Parse a boolean in any spelling that etcdctl accepts. Raises ValueError."""
    if text.lower() not in ("true", "false", "t", "f", "1", "0"):
        raise ValueError(f"{text!r} is neither true nor false")
    return text.lower() in ("true", "t", "1")


def parse_plaintext_networks(text: str) -> str:
    """Validate a list of networks. Raises ValueError."""
    described(parse_networks, text)
    return text


def networks_from_environment() -> str:
    """Return the plaintext networks that the environment names, for programs that read no other settings."""
    return next(filter(None, map(os.environ.get, variables_of("plaintext_networks"))), "")


def parse_domain(text: str) -> str:
    """Raise ValueError unless the text is empty: DNS discovery is not supported."""
    if text:
        raise ValueError("DNS discovery is not supported; list the servers with --endpoints")
    return text


def read_config_file(path: str) -> dict[str, Any]:
    """Read the settings in a TOML file. Raises ValueError with a message that names the file and the
    setting."""
    try:
        table = read_toml(Path(parse_path(path)))
    except ConfigurationError as error:
        raise ValueError(str(error)) from None
    settings: dict[str, Any] = {}
    for key, entry in table.items():
        name = key.replace("-", "_")
        if name == "command_timeout":
            name = "timeout"
        if name not in FLAGS or name == "config_file":
            raise ValueError(f"{path}: unknown setting {key!r}")
        if name in settings:
            raise ValueError(f"{path}: {key!r} is given twice")
        if isinstance(entry, list) and name in ("endpoints", "plaintext_networks"):
            entry = ",".join(map(str, entry))
        if FLAGS[name].parse is parse_path:
            entry = str(entry).replace(HERE, os.path.dirname(os.path.abspath(path)))
        try:
            settings[name] = FLAGS[name].parse(str(entry))
        except ValueError as error:
            raise ValueError(f"{path}: {key}: {error}") from None
    if "password" in settings or ":" in settings.get("user", ""):
        _warn_if_exposed(path)
    return settings


_WARNED_OF: Final[set[tuple[str, str]]] = set()
"""The (path, mode) pairs already warned about. One command may read a file several times."""


def _warn_if_exposed(path: str) -> None:
    with open(path, "rb") as file:
        mode = mode_if_exposed(file.fileno())
        if mode and (path, mode) not in _WARNED_OF:
            _WARNED_OF.add((path, mode))
            text = (
                f"Warning: {path} contains a password, and other users can access it (mode {mode}); chmod "
                "600 it"
            )
            print(text, file=sys.stderr)


class Flag(NamedTuple):
    """A global flag: its spellings, value parser and help text.

    A boolean flag has no `metavar`. A flag without `help` exists only for etcdctl compatibility; it is hidden
    and has no effect.
    """

    spellings: tuple[str, ...]
    parse: Callable[[str], Any]
    help: str = ""
    metavar: str | None = None


FLAGS: Mapping[str, Flag] = {
    "endpoints": Flag(
        ("--endpoints",),
        parse_endpoints,
        "Servers to use, separated by commas. Default: from /etc/raftd/clientctl.toml, or 127.0.0.1:2379.",
        "HOST:PORT,…",
    ),
    "write_out": Flag(("-w", "--write-out"), parse_write_out, "Output format.", "|".join(_FORMATS)),
    "timeout": Flag(
        ("--timeout", "--command-timeout"),
        parse_interval,
        "Timeout for the command, such as 300ms. Default: 5s.",
        "DURATION",
    ),
    "dial_timeout": Flag(
        ("--dial-timeout",), parse_interval, "Timeout for the initial connection. Default: 2s.", "DURATION"
    ),
    "hex": Flag(
        ("--hex",),
        parse_boolean,
        r"Show bytes as \xNN in simple output, and lease ids in JSON as hexadecimal strings.",
    ),
    "cacert": Flag(("--cacert",), parse_path, "CA certificates for verifying servers.", "FILE"),
    "cert": Flag(("--cert",), parse_path, "Your certificate.", "FILE"),
    "key": Flag(
        ("--key",), parse_path, "Private key for --cert. Only you may have access to the file.", "FILE"
    ),
    "user": Flag(("--user",), parse_user, "User to log in as.", "NAME[:PASSWORD]"),
    "password": Flag(("--password",), str, "The user's password.", "PASSWORD"),
    "insecure_transport": Flag(
        ("--insecure-transport",),
        parse_boolean,
        "Connect in plaintext if no certificates are given; =false requires TLS.",
    ),
    "plaintext_networks": Flag(
        ("--plaintext-networks",),
        parse_plaintext_networks,
        'Allow plaintext on these networks, in addition to loopback; "private" means all private ranges.',
        "CIDR,…",
    ),
    "debug": Flag(("--debug",), parse_boolean, "Print the effective settings to standard error."),
    "config_file": Flag(
        ("--config-file",),
        read_config_file,
        "TOML file to read these settings from. In paths, %(here)s stands for the file's directory.",
        "FILE",
    ),
    "insecure_skip_tls_verify": Flag(("--insecure-skip-tls-verify",), parse_boolean),
    "insecure_discovery": Flag(("--insecure-discovery",), parse_boolean),
    "discovery_srv": Flag(("-d", "--discovery-srv"), parse_domain, metavar="DOMAIN"),
    "discovery_srv_name": Flag(("--discovery-srv-name",), str, metavar="NAME"),
    "keepalive_time": Flag(("--keepalive-time",), parse_interval, metavar="DURATION"),
    "keepalive_timeout": Flag(("--keepalive-timeout",), parse_interval, metavar="DURATION"),
    "max_request_bytes": Flag(("--max-request-bytes",), partial(described, parse_size), metavar="SIZE"),
    "max_recv_bytes": Flag(("--max-recv-bytes",), partial(described, parse_size), metavar="SIZE"),
}
