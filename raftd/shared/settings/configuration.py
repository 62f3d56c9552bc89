"""Loads a program's options from flags, the environment, a file and defaults into a frozen dataclass.

The dataclass declares the options: each field is an `option`. Invalid input raises a `ConfigurationError`
with one line for each problem, which names its source and says how to fix it. `raftd.serving.process.daemon`
uses this module for both daemons.
"""

import dataclasses
import textwrap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, Self, cast

from raftd.shared.limits import BUMP_REVISION_AUTO, BUMP_REVISION_MAX
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.hosts import checked_address
from raftd.shared.settings.sources import (
    NOTHING_FOREIGN,
    Foreign,
    Given,
    Option,
    Sources,
    respelled,
    shortened,
    variable,
)
from raftd.shared.settings.units import format_duration, parse_duration
from raftd.shared.settings.unix_urls import socket_path

_Fields = Mapping[str, "dataclasses.Field[Any]"]

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_ETCD_LEVELS: Final = {"warn": "warning", "dpanic": "error", "panic": "error", "fatal": "error"}
HELP_WIDTH: Final = 100
_UNLIMITED: Final = 1 << 62
"""A limit this high only keeps a number within 64 bits, so messages leave it out."""


class Answered(Exception):
    """`--help` or `--version` was given. Print the text and exit."""


class Refused(ConfigurationError):
    """Reports the problems of a configuration. In `configuration`, invalid values are replaced by the
    defaults."""

    def __init__(self, problems: Iterable[str], configuration: Configuration) -> None:
        super().__init__("\n".join(dict.fromkeys(problems)))
        self.configuration = configuration


def option[T](
    flag: str,
    parse: Callable[[str], T],
    help: str,
    metavar: str = "",
    *,
    default: Any = dataclasses.MISSING,
    is_secret: bool = False,
    is_never_empty: bool = False,
) -> T:
    """Return the dataclass field for an option: `name: str = option("name", text, "...", default="default")`.

    `flag` is the name without leading dashes ("data-dir"). It is also the key in the file, and determines the
    environment variable (RAFTD_DATA_DIR). `parse` converts text to the value, or raises ValueError describing
    what is expected ("a whole number from 1"). If `parse` is `boolean`, a bare flag means true. An option
    without a default is required. The value of a secret option is never shown.

    As in etcd, an empty value usually means the default. With `is_never_empty`, an empty value is refused
    instead. Use that for options that select data, a cluster or an address, where an unset shell variable
    must not silently select the default.
    """
    metadata = {"flag": flag, "parse": parse, "help": help, "metavar": metavar or flag.split("-")[-1].upper()}
    return cast(
        T,
        field(
            default=default,
            repr=not is_secret,
            metadata={**metadata, "is_secret": is_secret, "is_never_empty": is_never_empty},
        ),
    )


# Parsers for options.


def text(value: str) -> str:
    if not value:
        raise ValueError("something")
    return value


def path(value: str) -> Path:
    return Path(text(value))


def boolean(value: str) -> bool:
    """Parse true or false, in any of the spellings that Go's flags have."""
    if value.lower() not in ("true", "t", "1", "false", "f", "0"):
        raise ValueError("true or false")
    return value.lower() in ("true", "t", "1")


def integer(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for integers from `low` to `high`."""

    def parse(value: str) -> int:
        digits = value.removeprefix("-")
        if not (digits.isascii() and digits.isdecimal() and len(digits) < 20 and low <= int(value) <= high):
            limit = f" to {high}" if high < _UNLIMITED else ""
            raise ValueError(f"a whole number from {low}{limit}")
        return int(value)

    return parse


def revision_bump(value: str) -> int:
    """Parse the value of --bump-revision."""
    try:
        return BUMP_REVISION_AUTO if value.lower() == "auto" else integer(0, BUMP_REVISION_MAX)(value)
    except ValueError as error:
        raise ValueError(f"auto, or {error}") from None


def seconds_of(value: str) -> float:
    """Parse a duration. Every value except 0 needs a unit, because in etcd's file a bare number means
    nanoseconds."""
    return 0.0 if value == "0" else parse_duration(value)


def choice(*allowed: str) -> Callable[[str], str]:
    def parse(value: str) -> str:
        if value.lower() not in allowed:
            raise ValueError(f"one of {', '.join(allowed)}")
        return value.lower()

    return parse


def log_level(value: str) -> str:
    """Parse one of LOG_LEVELS, or etcd's name for it."""
    return choice(*LOG_LEVELS)(_ETCD_LEVELS.get(value.lower(), value))


def listing[T](parse: Callable[[str], T]) -> Callable[[str], tuple[T, ...]]:
    """Return a parser for comma-separated values. The file may also use an array."""
    return lambda value: tuple(parse(part.strip()) for part in text(value).split(","))


def host_names(value: str) -> tuple[str, ...]:
    """Parse comma-separated host names into lower case. As in etcd, the list may be empty."""
    names = tuple(name for part in value.lower().split(",") if (name := part.strip()))
    for name in names:
        is_ipv6 = name.count(":") > 1
        if name != "*" and not is_ipv6 and any(character in name for character in ":/* "):
            raise ValueError("host names without a scheme, port or wildcard, or just *")
    return names


def host_port(value: str) -> str:
    """Parse an address such as 127.0.0.1:2379, example.org:2379 or [::1]:2379."""
    with suppress(ValueError):
        return checked_address(value)
    raise ValueError("HOST:PORT")


def url(value: str) -> str:
    """Parse http://HOST:PORT or https://HOST:PORT, dropping a trailing slash."""
    scheme, _, address = value.removesuffix("/").partition("://")
    try:
        return f"{choice('http', 'https')(scheme)}://{host_port(address)}"
    except ValueError:
        raise ValueError("http://HOST:PORT") from None


def client_url(value: str) -> str:
    """Parse a URL as `url` does, or a Unix socket's: unix://PATH, or unixs://PATH with TLS."""
    return value if socket_path(value) else url(value)


def member_urls(value: str) -> tuple[tuple[str, str], ...]:
    """Parse n1=http://HOST:PORT,n2=… into the (name, URL) of every member.

    Members without a name are skipped; `etcdctl member add` prints them for members that have not started
    yet.
    """
    parts = [part.strip().partition("=") for part in text(value).split(",") if part.strip()]
    if not any(name for name, _, _ in parts) or not all(equals for _, equals, _ in parts):
        raise ValueError("NAME=http://HOST:PORT for each member, separated by commas")
    members = [(name, client_url(address)) for name, _, address in parts]
    return tuple((name, address) for name, address in members if name)


@dataclass(frozen=True)
class Guide:
    """What a program's help and messages say beyond the descriptions of its flags."""

    examples: str = ""
    groups: Mapping[str, str] = field(default_factory=dict)
    """The headings of the help, each with its flags in order, separated by spaces."""
    synonyms: Mapping[str, str] = field(default_factory=dict)
    """Maps flags that users often guess to the real flags to suggest instead."""


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """The options common to all daemons. Each program subclasses it and adds fields."""

    foreign: ClassVar[Foreign] = NOTHING_FOREIGN
    guide: ClassVar[Guide] = Guide()

    ignored: Mapping[str, str] = field(default_factory=dict)
    """The options of the foreign program (etcd) that were given but have no effect here, with the reasons."""
    given: Mapping[str, Given] = field(default_factory=dict, compare=False, repr=False)
    """The source of each option that was given, by its flag."""
    config_file: Path | None = option(
        "config-file", path, "TOML file to read options from.", default=None, is_never_empty=True
    )
    log_level: str = option("log-level", log_level, f"One of {', '.join(LOG_LEVELS)}.", default="info")
    listen_metrics_urls: tuple[str, ...] = option(
        "listen-metrics-urls",
        listing(url),
        "Addresses to serve /metrics, /livez, /readyz and /health on. An http address is open to anyone, "
        "and an https address uses the client port's certificates. On a loopback address, proxyd also "
        "serves its status page. Port 0 picks a free port.",
        default=(),
    )
    host_whitelist: tuple[str, ...] = option(
        "host-whitelist",
        host_names,
        "Host names that plain HTTP requests may use in addition to localhost and IP addresses, such as the "
        "name of a reverse proxy. * allows all.",
        "NAME,…",
        default=(),
    )

    max_concurrent_streams: int = option(
        "max-concurrent-streams",
        integer(0, 2**32 - 1),
        "Maximum number of concurrent calls per gRPC client connection, and for all JSON clients combined. "
        "Further calls wait. A proxy with its own certificate is exempt. With 0, only the server's own "
        "limits apply.",
        "NUMBER",
        default=0,
    )

    def completed(self) -> Self:
        """Return this configuration with the defaults that depend on other options."""
        return self

    def problems(self, invalid: Collection[str] = ()) -> Iterator[str]:
        """Yield a line for each way in which options contradict each other. The flags in `invalid` could not
        be parsed and hold their defaults, so checks must not rely on their values."""
        yield from ()

    def check(self) -> None:
        """Raise `ConfigurationError` when options contradict each other."""
        if problems := list(self.problems()):
            raise Refused(map(self.respelled, problems), self)

    def is_default(self, flag: str) -> bool:
        """True if a variable such as RAFTD_DEFAULT_DATA_DIR has supplied the option's value."""
        return flag in self.given and self.given[flag].name.endswith(variable("_default", flag))

    def respelled(self, problem: str) -> str:
        """Return a message with its flags replaced by the variables or keys that set them."""
        return respelled(problem, self.given, _fields_of(self))

    def not_obeyed(self) -> dict[str, str]:
        """Return the flags whose values are tolerated but cannot take effect as given, with the reasons."""
        return {}


def problem_of(check: Callable[[], object]) -> Iterator[str]:
    """Yield the message of the ConfigurationError that `check` raises, if it does."""
    try:
        check()
    except ConfigurationError as error:
        yield str(error)


def load[C: Configuration](
    kind: type[C],
    program: str,
    version: str,
    about: str,
    arguments: Sequence[str],
    environ: Mapping[str, str],
) -> C:
    """Load and validate the configuration. Raises `ConfigurationError` with all of its problems, or
    `Answered` for --help and --version."""
    fields = _fields_of(kind)
    sources = Sources(
        program, {flag: _as_option(fields[flag]) for flag in fields}, kind.foreign, kind.guide.synonyms
    )
    sources.read(arguments, environ)
    given, problems = sources.given, sources.problems
    if "help" in given:
        raise Answered(_help(program, about, kind))
    if "version" in given:
        raise Answered(f"{program} {version}")
    values: dict[str, Any] = {}
    for flag, declared in fields.items():
        if flag in given and not given[flag].value and declared.metadata["is_never_empty"]:
            problems.append(f"{given[flag].where} is empty; give it a value, or leave it out")
        elif flag in given:
            try:
                values[declared.name] = declared.metadata["parse"](given[flag].value)
            except ValueError as error:
                value_note = "" if declared.metadata["is_secret"] else f", not {shortened(given[flag].value)}"
                problems.append(f"{given[flag].where} must be {error}{value_note}")
        elif _is_required(declared):
            alternatives = f"set {variable(program, flag)}, or {flag} in the --config-file"
            problems.append(f"--{flag} is missing; specify it, or {alternatives}")
    if any(_is_required(declared) and declared.name not in values for declared in fields.values()):
        raise ConfigurationError("\n".join(problems))
    configuration = kind(ignored=sources.ignored, given=given, **values).completed()
    invalid = [flag for flag in given if fields[flag].name not in values]
    problems += map(configuration.respelled, configuration.problems(invalid))
    if problems:
        raise Refused(problems, configuration)
    return configuration


def changed(configuration: Configuration) -> dict[str, str]:
    """Return the options that differ from their defaults, by flag, for the startup log line."""
    values = {declared: getattr(configuration, declared.name) for declared in _options_of(configuration)}
    return {
        declared.metadata["flag"]: "***" if declared.metadata["is_secret"] else _value_text(value)
        for declared, value in values.items()
        if value != declared.default
    }


def listening_flag(configuration: Configuration, address: str) -> str | None:
    """Return the flag that makes the program listen on `address`, or None if no flag names it."""
    for flag, declared in _fields_of(configuration).items():
        values = _value_text(getattr(configuration, declared.name)).split(",")
        if flag.startswith("listen-") and any(value.endswith(address) for value in values):
            return flag
    return None


def grouped_options(kind: type[Configuration]) -> dict[str, list[dataclasses.Field[Any]]]:
    """Return the options that the help lists, by heading."""
    fields = dict(_fields_of(kind))
    groups = {
        heading: [fields.pop(flag) for flag in flags.split()] for heading, flags in kind.guide.groups.items()
    }
    return groups | ({"Other flags": list(fields.values())} if fields else {})


def _options_of(configuration: Configuration | type[Configuration]) -> list[dataclasses.Field[Any]]:
    return [declared for declared in dataclasses.fields(configuration) if "flag" in declared.metadata]


def _fields_of(configuration: Configuration | type[Configuration]) -> _Fields:
    return {declared.metadata["flag"]: declared for declared in _options_of(configuration)}


def _as_option(declared: dataclasses.Field[Any]) -> Option:
    metadata = declared.metadata
    return Option(
        metadata["parse"], metadata["parse"] is boolean, metadata["is_secret"], metadata["is_never_empty"]
    )


def _is_required(declared: dataclasses.Field[Any]) -> bool:
    return declared.default is dataclasses.MISSING


def _value_text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, tuple):
        return format_duration(value) if isinstance(value, float) else str(value)
    return ",".join("=".join(part) if isinstance(part, tuple) else str(part) for part in value)


def _help(program: str, about: str, kind: type[Configuration]) -> str:
    parts = [f"Usage: {program} [--FLAG VALUE]...", _wrapped(about)]
    if kind.guide.examples:
        parts.append(f"Examples:\n{textwrap.indent(kind.guide.examples.strip(), '  ')}")
    for heading, options in grouped_options(kind).items():
        parts.append("\n".join([f"{heading}:", *(_option_help(program, declared) for declared in options)]))
    parts.append("This program:\n  -h, --help\n      Show this help.\n  --version\n      Show the version.")
    sources_text = (
        "Each flag can also be set as an environment variable or, without its leading dashes, as a key in "
        "the TOML file. Flags take precedence over variables, variables over the file, and the file over "
        f"the defaults. A variable such as {variable(program, 'default-log-level')} changes only the "
        "default."
    )
    return "\n\n".join([*parts, _wrapped(sources_text)])


def _option_help(program: str, declared: dataclasses.Field[Any]) -> str:
    metadata = declared.metadata
    usage = metadata["flag"] if metadata["parse"] is boolean else f"{metadata['flag']} {metadata['metavar']}"
    default = ""
    if _is_required(declared):
        default = "required; "
    elif declared.default not in (None, (), ""):
        default = f"default: {_value_text(declared.default)}; "
    description = f"{metadata['help']} [{default}{variable(program, metadata['flag'])}]"
    return f"  --{usage}\n{_wrapped(description, indent=' ' * 6)}"


def _wrapped(paragraph: str, indent: str = "") -> str:
    return textwrap.fill(
        paragraph, HELP_WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )
