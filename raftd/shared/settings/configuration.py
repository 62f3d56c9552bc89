"""Loads a program's options from flags, the environment, a TOML file and defaults into a frozen dataclass.

The dataclass declares the options: each field is an `option`. Precedence is flag, environment variable, file,
default. Invalid input raises a `ConfigurationError`: one line that names its source and says how to fix it.
`raftd.shared.process.daemon` uses this module for both daemons.
"""

import dataclasses
import difflib
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar, cast

from raftd.shared.limits import BUMP_REVISION_AUTO, BUMP_REVISION_MAX
from raftd.shared.settings.configuration_files import YAML_ENDINGS, Unquoted, as_written, read_options
from raftd.shared.settings.configuration_files import ConfigurationError as ConfigurationError
from raftd.shared.settings.configuration_files import read_toml as read_toml
from raftd.shared.settings.units import format_duration, parse_duration
from raftd.shared.settings.unix_urls import socket_path

_T = TypeVar("_T")
_C = TypeVar("_C", bound="Configuration")
_Fields = Mapping[str, "dataclasses.Field[Any]"]

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_ETCD_LEVELS: Final = {"warn": "warning", "panic": "error", "fatal": "error"}
HELP_WIDTH: Final = 100
SHOWN_VALUE_CHARACTERS: Final = 60


class Answered(Exception):
    """`--help` or `--version` was given. Print the text and exit."""


def option(
    flag: str,
    parse: Callable[[str], _T],
    help: str,
    metavar: str = "",
    *,
    default: Any = dataclasses.MISSING,
    retired: str = "",
) -> _T:
    """Return the dataclass field for an option: `name: str = option("name", text, "...", default="default")`.

    `flag`, without leading dashes ("data-dir"), is also the key in the file, and determines the environment
    variable (RAFTD_DATA_DIR). `parse` converts text to the value, or raises ValueError describing what is
    expected ("a whole number from 1"). If `parse` is `boolean`, a bare flag means true. An option without a
    default is required.
    """
    metadata = {"flag": flag, "parse": parse, "help": help, "metavar": metavar or flag.split("-")[-1].upper()}
    return cast(_T, field(default=default, metadata={**metadata, "retired": retired}))


def retired(flag: str, parse: Callable[[str], _T], why: str, metavar: str) -> _T:
    """Return the field for an obsolete option. It is accepted with a warning, and left out of the help."""
    return option(flag, parse, "", metavar, default=0, retired=why)


# Parsers for options.


def text(value: str) -> str:
    if not value:
        raise ValueError("something")
    return value


def path(value: str) -> Path:
    return Path(text(value))


def boolean(value: str) -> bool:
    if value.lower() not in ("true", "false"):
        raise ValueError("true or false")
    return value.lower() == "true"


def anything(value: str) -> str:
    """Accept any value, or none. For the options that earlier releases ignored, whatever their values."""
    return value


def integer(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for integers from `low` to `high`."""

    def parse(value: str) -> int:
        digits = value.removeprefix("-")
        if not (digits.isascii() and digits.isdecimal() and len(digits) < 20 and low <= int(value) <= high):
            raise ValueError(f"a whole number from {low} to {high}")
        return int(value)

    return parse


def revision_bump(value: str) -> int:
    """Parse the value of --bump-revision."""
    try:
        return BUMP_REVISION_AUTO if value.lower() == "auto" else integer(0, BUMP_REVISION_MAX)(value)
    except ValueError as error:
        raise ValueError(f"auto, or {error}") from None


def seconds_of(value: str) -> float:
    """Parse a duration. Only 0 needs no unit: etcd's file means nanoseconds by a bare number."""
    return 0.0 if value == "0" else parse_duration(value)


def port_if_any(value: str) -> int | None:
    """Parse a port number, 0 for any free port, or "none"."""
    try:
        return None if value == "none" else integer(0, 65535)(value)
    except ValueError:
        raise ValueError("a port, 0 for any that is free, or none") from None


def choice(*allowed: str) -> Callable[[str], str]:
    def parse(value: str) -> str:
        if value.lower() not in allowed:
            raise ValueError(f"one of {', '.join(allowed)}")
        return value.lower()

    return parse


def log_level(value: str) -> str:
    """Parse one of LOG_LEVELS, or etcd's name for it."""
    return choice(*LOG_LEVELS)(_ETCD_LEVELS.get(value.lower(), value))


def listing(parse: Callable[[str], _T]) -> Callable[[str], tuple[_T, ...]]:
    """Return a parser for comma-separated values. The file may also use an array."""
    return lambda value: tuple(parse(part.strip()) for part in text(value).split(","))


def host_names(value: str) -> tuple[str, ...]:
    """Parse comma-separated host names into lower case. As in etcd, the list may be empty."""
    names = tuple(name for part in value.lower().split(",") if (name := part.strip()))
    for name in names:
        is_ipv6 = name.count(":") > 1
        if name != "*" and not is_ipv6 and any(character in name for character in ":/* "):
            raise ValueError("host names without scheme, port or wildcard, or * alone")
    return names


def host_port(value: str) -> str:
    """Parse an address such as 127.0.0.1:2379, example.org:2379 or [::1]:2379."""
    host, _, port = value.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    number = port.isascii() and port.isdecimal() and len(port) <= 5 and int(port) <= 65535
    if not host or not number or (":" in host and not bracketed) or any(c in host for c in "/@ "):
        raise ValueError("HOST:PORT")
    return value


def url(value: str) -> str:
    """Parse http://HOST:PORT or https://HOST:PORT, dropping a trailing slash."""
    scheme, _, rest = value.removesuffix("/").partition("://")
    try:
        return f"{choice('http', 'https')(scheme)}://{host_port(rest)}"
    except ValueError:
        raise ValueError("http://HOST:PORT") from None


def client_url(value: str) -> str:
    """Parse a URL as `url` does, or a Unix socket's: unix://PATH, or unixs://PATH with TLS."""
    return value if socket_path(value) else url(value)


@dataclass(frozen=True, slots=True)
class Foreign:
    """Describes the options of another program (etcd) whose configuration is also accepted.

    Its environment variables start with `prefix`. `renamed` maps its flags to their names here. Keys in one
    of its file's `sections` get that section's prefix. Options in `without_effect` are logged with the
    reason; those in `refused` stop the program with advice. Both are ignored if they are switched off.
    """

    prefix: str
    renamed: Mapping[str, str]
    sections: Mapping[str, str]
    without_effect: Mapping[str, str]
    refused: Mapping[str, str]
    subcommands: Mapping[str, str] = field(default_factory=dict)
    """Its subcommands, and what to do instead."""
    lacks: frozenset[str] = frozenset()
    """Our flags that it lacks. They still apply alongside its configuration file, which overrides all other
    flags."""

    def __contains__(self, flag: str) -> bool:
        return flag in self.renamed or flag in self.without_effect or flag in self.refused


OVERRULED: Final = "--config-file overrides it, as in etcd"
NOTHING_FOREIGN: Final = Foreign("", {}, {}, {}, {})
SWITCHED_OFF: Final = frozenset({"", "false", "off", "0", "0s"})


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """The options common to all daemons. Each program subclasses it and adds fields."""

    foreign: ClassVar[Foreign] = NOTHING_FOREIGN

    ignored: Mapping[str, str] = field(default_factory=dict)
    """The other program's options that were given but have no effect here, with the reasons."""
    config_file: Path | None = option("config-file", path, "TOML file to read options from.", default=None)
    log_level: str = option("log-level", log_level, f"One of {', '.join(LOG_LEVELS)}.", default="info")
    listen_metrics_urls: tuple[str, ...] = option(
        "listen-metrics-urls",
        listing(url),
        "Addresses to serve /metrics, /livez, /readyz and /health on: http for anybody, https with the "
        "client port's certificates. On loopback, proxyd adds its status page. Port 0 picks a free one.",
        default=(),
    )
    host_whitelist: tuple[str, ...] = option(
        "host-whitelist",
        host_names,
        "Host names that plain HTTP requests may use besides localhost and IP addresses, such as that of a "
        "reverse proxy; * allows all.",
        "NAME,…",
        default=(),
    )

    max_concurrent_streams: int = option(
        "max-concurrent-streams",
        integer(0, 2**32 - 1),
        "Calls that one gRPC client connection may have open, and all JSON clients together; further ones "
        "wait. A proxy with its own certificate is exempt. 0: only the server's own limits apply.",
        "NUMBER",
        default=0,
    )

    def check(self) -> None:
        """Raise `ConfigurationError` when options contradict each other."""

    def not_obeyed(self) -> dict[str, str]:
        """Return the flags whose values are tolerated but cannot take effect as given, with the reasons."""
        return {}


@dataclass(frozen=True, slots=True)
class _Given:
    """An option's text and its source, such as "--name" or "RAFTD_NAME"."""

    value: str
    where: str


def load(
    kind: type[_C],
    program: str,
    version: str,
    about: str,
    arguments: Sequence[str],
    environ: Mapping[str, str],
) -> _C:
    """Load and validate the configuration. Raises `ConfigurationError`, or `Answered` for --help and
    --version."""
    fields = {declared.metadata["flag"]: declared for declared in _options_of(kind)}
    foreign = kind.foreign
    given = _from_arguments(program, fields, foreign, arguments)
    if "help" in given:
        raise Answered(_help(program, about, fields))
    if "version" in given:
        raise Answered(f"{program} {version}")
    file_option = {"config-file": fields["config-file"]}
    _add_from_environment(given, program, fields, foreign, environ)
    _add_from_environment(given, foreign.prefix, file_option, foreign, environ)
    overruled: dict[str, str] = {}
    if "config-file" in given:
        file: Path = _parsed(fields["config-file"], given["config-file"])
        if foreign.prefix:
            overruled = _without_overruled(given, file, fields, foreign, environ)
        given = _from_file(file, fields, foreign) | given
    else:
        others = [*foreign.renamed, *foreign.without_effect, *foreign.refused]
        _add_from_environment(given, foreign.prefix, (*fields, *others), foreign, environ)
    _add_from_environment(given, f"{program}_default", fields.keys() - file_option.keys(), foreign, environ)
    for flag, declared in fields.items():
        if flag not in given and _is_required(declared):
            alternatives = f"set {_variable(program, flag)}, or {flag} in the --config-file"
            raise ConfigurationError(f"--{flag} is missing; give it, or {alternatives}")
    ignored = _ignored(foreign, {flag: setting for flag, setting in given.items() if flag not in fields})
    values = {
        fields[flag].name: _parsed(declared, given[flag])
        for flag, declared in fields.items()
        if flag in given
    }
    configuration = kind(ignored=ignored | overruled, **values)
    configuration.check()
    return configuration


def _add_from_environment(
    given: dict[str, _Given],
    prefix: str,
    flags: Iterable[str],
    foreign: Foreign,
    environ: Mapping[str, str],
) -> None:
    """Add these flags' values from the environment, unless they are already given."""
    for flag in flags if prefix else ():
        variable, known = _variable(prefix, flag), foreign.renamed.get(flag, flag)
        # As in etcd, an empty variable counts as unset.
        if known not in given and environ.get(variable):
            given[known] = _Given(environ[variable], variable)


def _without_overruled(
    given: dict[str, _Given], file: Path, fields: _Fields, foreign: Foreign, environ: Mapping[str, str]
) -> dict[str, str]:
    """Drop the options that the other program ignores when it has a configuration file: its flags if the file
    is in its format, and always its variables, which may be leftovers. Return them by source."""
    is_foreign_format = file.suffix.lower() in YAML_ENDINGS
    overruled = {}
    for flag, setting in list(given.items()):
        if (
            is_foreign_format
            and setting.where.startswith("--")
            and flag != "config-file"
            and flag not in foreign.lacks
        ):
            overruled[setting.where.removeprefix("--")] = OVERRULED
            del given[flag]
    for flag in fields:
        variable = _variable(foreign.prefix, flag)
        if environ.get(variable) and flag != "config-file":
            overruled[variable] = OVERRULED
    return overruled


def changed(configuration: Configuration) -> dict[str, str]:
    """Return the options that differ from their defaults, by flag, for the startup log line."""
    values = {declared: getattr(configuration, declared.name) for declared in _options_of(configuration)}
    return {
        declared.metadata["flag"]: _shown(value)
        for declared, value in values.items()
        if value != declared.default
    }


def without_effect(configuration: Configuration) -> dict[str, str]:
    """Return the given options that are ignored or deprecated, with the reasons."""
    given = changed(configuration)
    metadata = {declared.metadata["flag"]: declared.metadata for declared in _options_of(configuration)}
    retired = {flag: metadata[flag]["retired"] for flag in given if metadata[flag]["retired"]}
    return {**retired, **configuration.ignored}


def _options_of(configuration: Configuration | type[Configuration]) -> "list[dataclasses.Field[Any]]":
    return [declared for declared in dataclasses.fields(configuration) if "flag" in declared.metadata]


def _ignored(foreign: Foreign, given: Mapping[str, _Given]) -> dict[str, str]:
    """Return the other program's options that have no effect, by source. Raises ConfigurationError for a
    refused one."""
    ignored = {}
    for flag, setting in given.items():
        if setting.value.lower() in SWITCHED_OFF:
            continue
        if flag in foreign.refused:
            raise ConfigurationError(f"{setting.where} is not available: {foreign.refused[flag]}")
        ignored[setting.where.removeprefix("--")] = foreign.without_effect[flag]
    return ignored


def _variable(program: str, flag: str) -> str:
    return f"{program}_{flag}".upper().replace("-", "_")


def _is_required(declared: "dataclasses.Field[Any]") -> bool:
    return declared.default is dataclasses.MISSING


def _from_arguments(
    program: str, fields: _Fields, foreign: Foreign, arguments: Sequence[str]
) -> dict[str, _Given]:
    given: dict[str, _Given] = {}
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        # Accept a single dash too, as Go programs do.
        is_flag = argument.startswith("--") or (foreign.prefix and len(argument) > 2 and argument[0] == "-")
        if not is_flag and argument != "-h":
            instead = foreign.subcommands.get(argument, f"see {program} --help")
            raise ConfigurationError(f"unexpected argument {_short(argument)}; {instead}")
        flag, equals, value = ("help" if argument == "-h" else argument.lstrip("-")).partition("=")
        if flag in ("help", "version"):
            return {flag: _Given("", argument)}
        flag = foreign.renamed.get(flag, flag)
        if flag not in fields and flag not in foreign:
            raise ConfigurationError(
                f"unknown flag --{flag}{_suggestion(flag, fields, '--')}; see {program} --help"
            )
        if not equals and flag in foreign:
            value = rest.pop(0) if rest and not rest[0].startswith("-") else "true"
        elif not equals and fields[flag].metadata["parse"] is anything:
            value = rest.pop(0) if rest and not rest[0].startswith("-") else ""
        elif not equals:
            value = _next_value(flag, fields[flag].metadata["parse"] is boolean, rest)
        given[flag] = _Given(value, f"--{flag}")  # as in etcd, the last one counts
    return given


def _next_value(flag: str, is_boolean: bool, rest: list[str]) -> str:
    if is_boolean:
        return rest.pop(0) if rest and rest[0].lower() in ("true", "false") else "true"
    if not rest or rest[0].startswith("--"):
        raise ConfigurationError(f"--{flag} needs a value")
    return rest.pop(0)


def _from_file(file: Path, fields: _Fields, foreign: Foreign) -> dict[str, _Given]:
    given = {}
    for key, value in _flat(read_options(file), foreign.sections):
        where = f"{key} in {file}"
        flag = foreign.renamed.get(key, key)
        if (flag not in fields and flag not in foreign) or flag == "config-file":
            raise ConfigurationError(
                f"unknown key {where}{_suggestion(key, fields, '')}; remove or correct it"
            )
        if isinstance(value, Unquoted):
            value = value.text if flag in fields and _accepts(fields[flag], value.text) else value.value
        given[flag] = _Given(_as_text(value, where), where)
    return given


def _accepts(declared: "dataclasses.Field[Any]", value: str) -> bool:
    try:
        declared.metadata["parse"](value)
    except ValueError:
        return False
    return True


def _flat(keys: Mapping[str, Any], sections: Mapping[str, str]) -> Iterator[tuple[str, Any]]:
    """Yield keys and values, flattening the keys within sections into flag names."""
    for key, value in keys.items():
        if key in sections and isinstance(value, dict):
            yield from (
                (f"{sections[key]}{as_written(inner)}", nested)
                for inner, nested in value.items()
                if nested is not None
            )
        else:
            yield key, value


def _as_text(value: Any, where: str) -> str:
    match value:
        case bool():
            return "true" if value else "false"
        case str() | int():
            return str(value)
        case list() if value and all(isinstance(part, str | Unquoted) for part in value):
            return ",".join(map(as_written, value))
    raise ConfigurationError(f"{where} must be a string, a whole number, true, false or an array of strings")


def _parsed(declared: "dataclasses.Field[Any]", given: _Given) -> Any:
    try:
        return declared.metadata["parse"](given.value)
    except ValueError as error:
        raise ConfigurationError(f"{given.where} must be {error}, not {_short(given.value)}") from None


def _without_retired(fields: _Fields) -> _Fields:
    return {flag: declared for flag, declared in fields.items() if not declared.metadata["retired"]}


def _suggestion(name: str, fields: _Fields, dashes: str) -> str:
    close = difflib.get_close_matches(name, _without_retired(fields), n=1)
    return f" (did you mean {dashes}{close[0]}?)" if close else ""


def _short(value: str) -> str:
    too_long = len(value) > SHOWN_VALUE_CHARACTERS
    return repr(value[:SHOWN_VALUE_CHARACTERS] + "..." if too_long else value)


def _shown(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, tuple):
        return format_duration(value) if isinstance(value, float) else str(value)
    return ",".join("=".join(part) if isinstance(part, tuple) else str(part) for part in value)


def _help(program: str, about: str, fields: _Fields) -> str:
    lines = [f"Usage: {program} [--FLAG VALUE]...", "", *textwrap.wrap(about, HELP_WIDTH), ""]
    for flag, declared in _without_retired(fields).items():
        is_boolean = declared.metadata["parse"] is boolean
        lines.append(f"  --{flag}" if is_boolean else f"  --{flag} {declared.metadata['metavar']}")
        ending = f"default: {_shown(declared.default)}"
        if _is_required(declared):
            ending = "required"
        elif declared.default in (None, (), ""):
            ending = "no default"
        description = f"{declared.metadata['help']} [{ending}; {_variable(program, flag)}]"
        lines += textwrap.wrap(description, HELP_WIDTH, initial_indent=" " * 6, subsequent_indent=" " * 6)
    lines += ["  -h, --help", "      Show this.", "  --version", "      Show the version.", ""]
    alternatives = (
        "Each flag may also be an environment variable, or a key (without dashes) in the TOML file."
    )
    precedence = (
        "A flag takes precedence over a variable, a variable over the file, the file over the default. "
        f"A variable such as {_variable(program, 'default-log-level')} changes only the default."
    )
    return "\n".join([*lines, *textwrap.wrap(f"{alternatives} {precedence}", HELP_WIDTH)])
