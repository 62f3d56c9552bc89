"""The global flags: from the command line, else from the environment, else from a TOML file, else defaults.

As with etcdctl they may stand before or after the verb. This module imports nothing that takes long to load.
"""

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from clientctl.cli.output.streams import DONE, ETCDCTL_ERROR, NEGATIVE, NOT_DONE, say
from clientctl.connection.endpoints import parse_endpoint
from clientctl.internal.call_limits import DIAL_TIMEOUT_S, TIMEOUT_S

if TYPE_CHECKING:
    from clientctl.tls import Tls

WriteOut = Literal["simple", "json", "fields", "protobuf", "table"]
_FORMATS = ("simple", "json", "fields", "protobuf", "table")

ETCDCTL: Final = "etcdctl"
"""The name under which the program has etcdctl's exit statuses and messages."""

_DURATION_UNITS_S = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}
_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(h|ms|m|s|us|µs|ns)")
_NUMBER = re.compile(r"\d+(?:\.\d*)?|\.\d+")


class Settings(NamedTuple):
    """The values of the global flags. Times are in seconds."""

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    write_out: WriteOut = "simple"
    timeout: float = TIMEOUT_S
    dial_timeout: float = DIAL_TIMEOUT_S
    hex: bool = False
    cacert: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    """The name of a user of etcd, or `name:password`."""
    password: str = ""
    insecure_transport: bool = True
    """False if endpoints without a scheme and without certificates are reached by TLS too."""
    insecure_skip_tls_verify: bool = False
    debug: bool = False
    as_etcdctl: bool = False
    """True if the program runs under the name etcdctl, with its exit statuses and messages."""

    @property
    def negative(self) -> int:
        """The exit status for an absent key, an ended lease or a false condition. etcdctl has none."""
        return DONE if self.as_etcdctl else NEGATIVE

    @property
    def not_done(self) -> int:
        """The exit status if a server has refused or failed."""
        return ETCDCTL_ERROR if self.as_etcdctl else NOT_DONE

    @property
    def tls(self) -> "Tls":
        """The certificates, which are false if none are given."""
        from clientctl.tls import Tls

        return Tls(self.cacert, self.cert, self.key)


def settings_from(values: Mapping[str, Any], *, as_etcdctl: bool = False) -> Settings:
    """Return the settings with these values of flags. Those of flags without effect are left out."""
    used = {name: value for name, value in values.items() if name in Settings._fields}
    return Settings(**used, as_etcdctl=as_etcdctl)


def merged(lower: Mapping[str, Any], higher: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of flags from two places, of which the second one takes precedence. A password is of
    the user who is named beside it, and left out if the second place names another one."""
    names = [values.get("user", "").partition(":")[0] for values in (lower, higher)]
    if all(names) and names[0] != names[1]:
        lower = {name: value for name, value in lower.items() if name != "password"}
    return {**lower, **higher}


def parse_duration(text: str) -> float:
    """Return the seconds in a duration such as `5s`, `300ms` or `1m30s`. A number without a unit is seconds.

    Raises ValueError.
    """
    text = text.strip()
    seconds, position = 0.0, 0
    while match := _DURATION_PART.match(text, position):
        seconds += float(match[1]) * _DURATION_UNITS_S[match[2]]
        position = match.end()
    if position == 0 and _NUMBER.fullmatch(text):
        seconds, position = float(text), len(text)
    if position != len(text) or not 0 < seconds < float("inf"):
        raise ValueError(f"{text!r} is not a positive duration such as 5s or 300ms")
    return seconds


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of endpoints. They are kept as written, because outputs show them so.

    Raises ValueError.
    """
    endpoints = tuple(part.strip() for part in text.split(",") if part.strip())
    if not endpoints:
        raise ValueError("names no endpoint")
    for endpoint in endpoints:
        parse_endpoint(endpoint)
    return endpoints


def parse_write_out(text: str) -> str:
    """Return one of the output formats. Raises ValueError."""
    # etcdctl takes -w=json as well as -w json and -wjson.
    text = text.removeprefix("=").lower()
    if text not in _FORMATS:
        raise ValueError(f"{text!r} is not one of {', '.join(_FORMATS)}")
    return text


def is_text(argument: str) -> bool:
    """True if the bytes of an argument were UTF-8. Others stand in it as surrogate escapes."""
    return argument.isascii() or not any("\udc80" <= character <= "\udcff" for character in argument)


def parse_user(text: str) -> str:
    """Return `name` or `name:password`, unchanged. Raises ValueError if there is no name, or not in UTF-8."""
    if text.startswith(":"):
        raise ValueError("names no user")
    if not is_text(text):
        raise ValueError("it is not UTF-8 text")
    return text


def parse_path(text: str) -> str:
    """Return a path, unchanged. Raises ValueError if it is empty."""
    if not text:
        raise ValueError("names no file")
    return text


def parse_boolean(text: str) -> bool:
    """Return the value of a switch, in all spellings that etcdctl takes. Raises ValueError."""
    if text.lower() not in ("true", "false", "t", "f", "1", "0"):
        raise ValueError(f"{text!r} is neither true nor false")
    return text.lower() in ("true", "t", "1")


def parse_domain(text: str) -> str:
    """Raise ValueError, unless the text is empty: servers are not looked up in the DNS."""
    if text:
        raise ValueError("servers are not looked up in the DNS; name them with --endpoints")
    return text


def read_config_file(path: str) -> dict[str, Any]:
    """Read the settings in a TOML file. Raises ValueError with a message that names the file and the
    setting."""
    from pathlib import Path

    from raftd.shared.settings.configuration import ConfigurationError, read_toml

    try:
        table = read_toml(Path(path))
    except ConfigurationError as error:
        raise ValueError(str(error)) from None
    settings: dict[str, Any] = {}
    for key, entry in table.items():
        name = key.replace("-", "_")
        name = "timeout" if name == "command_timeout" else name
        if name not in FLAGS or name == "config_file":
            raise ValueError(f"{path}: unknown setting {key!r}")
        if name in settings:
            raise ValueError(f"{path}: {key!r} is given twice")
        if isinstance(entry, list) and name == "endpoints":
            entry = ",".join(map(str, entry))
        try:
            settings[name] = FLAGS[name].parse(str(entry))
        except ValueError as error:
            raise ValueError(f"{path}: {key}: {error}") from None
    if "password" in settings or ":" in settings.get("user", ""):
        _warn_if_exposed(path)
    return settings


_WARNED_OF: Final[set[tuple[str, str]]] = set()
"""Files, with their modes: a file may be read several times for one command."""


def _warn_if_exposed(path: str) -> None:
    from raftd.shared.settings.secret_files import mode_if_exposed

    with open(path, "rb") as file:
        if (mode := mode_if_exposed(file.fileno())) and (path, mode) not in _WARNED_OF:
            _WARNED_OF.add((path, mode))
            say(f"Warning: {path} holds a password, and others have access (mode {mode}); chmod 600 it")


class Flag(NamedTuple):
    """The spellings of a global flag, the function that parses its value, and its help.

    A switch has no `metavar`. A flag without `help` is one of etcdctl's that has no effect here, and is not
    shown.
    """

    spellings: tuple[str, ...]
    parse: Callable[[str], Any]
    help: str = ""
    metavar: str | None = None


FLAGS: Mapping[str, Flag] = {
    "endpoints": Flag(
        ("--endpoints",), parse_endpoints, "Servers to use, separated by commas.", "HOST:PORT,…"
    ),
    "write_out": Flag(("-w", "--write-out"), parse_write_out, "Output format.", "|".join(_FORMATS)),
    "timeout": Flag(
        ("--timeout", "--command-timeout"),
        parse_duration,
        "Timeout of the command, such as 5s or 300ms.",
        "TIME",
    ),
    "dial_timeout": Flag(("--dial-timeout",), parse_duration, "Timeout of the first connection.", "TIME"),
    "hex": Flag(("--hex",), parse_boolean, r"Show bytes as \xNN in simple output."),
    "cacert": Flag(("--cacert",), parse_path, "Certificates of the servers' authorities.", "FILE"),
    "cert": Flag(("--cert",), parse_path, "Your certificate.", "FILE"),
    "key": Flag(("--key",), parse_path, "Its key; only you may have access.", "FILE"),
    "user": Flag(("--user",), parse_user, "User of an etcd with authentication.", "NAME[:PASSWORD]"),
    "password": Flag(("--password",), str, "The user's password.", "PASSWORD"),
    "insecure_transport": Flag(
        ("--insecure-transport",), parse_boolean, "Use plaintext without certificates; =false: use TLS."
    ),
    "debug": Flag(("--debug",), parse_boolean, "Show the settings on standard error."),
    "config_file": Flag(("--config-file",), read_config_file, "TOML file with these settings.", "FILE"),
    "insecure_skip_tls_verify": Flag(("--insecure-skip-tls-verify",), parse_boolean),
    "insecure_discovery": Flag(("--insecure-discovery",), parse_boolean),
    "discovery_srv": Flag(("-d", "--discovery-srv"), parse_domain, metavar="DOMAIN"),
    "discovery_srv_name": Flag(("--discovery-srv-name",), str, metavar="NAME"),
    "keepalive_time": Flag(("--keepalive-time",), parse_duration, metavar="TIME"),
    "keepalive_timeout": Flag(("--keepalive-timeout",), parse_duration, metavar="TIME"),
    "max_request_bytes": Flag(("--max-request-bytes",), int, metavar="BYTES"),
    "max_recv_bytes": Flag(("--max-recv-bytes",), int, metavar="BYTES"),
}
