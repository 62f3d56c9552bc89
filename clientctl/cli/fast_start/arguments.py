"""Parses a command's arguments without click."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from clientctl.arguments.flags_and_toml import FLAGS, merged, variables_of, with_files
from clientctl.cli.settings import Settings, settings_from

_USED: Final = ("endpoints", "write_out", "timeout", "dial_timeout", "config_file", "cacert", "cert", "key")
_VARIABLES: Final = {
    variable: flag
    for flag in (*_USED, "user", "password", "plaintext_networks")
    for variable in reversed(variables_of(flag))
}
"""Maps environment variables to flags. For the same flag, a later entry takes precedence."""
_PREFIXES: Final = ("CLIENTCTL_", "ETCDCTL_", "_CLIENTCTL_", "_ETCDCTL_")
_GLOBAL: Final = {spelling: name for name, flag in FLAGS.items() for spelling in flag.spellings}


class Arguments(NamedTuple):
    """A command's parsed arguments. `flags` holds the last value of each given flag, or "true" for a boolean
    flag."""

    settings: Settings
    words: list[str]
    flags: dict[str, str]


def read_arguments(
    arguments: Sequence[str], variables: Mapping[str, str], command: str, flags: Mapping[str, bool]
) -> Arguments | None:
    """Parse the arguments of the command `command`. `flags` maps each of its flags to whether it takes a
    value.

    `variables` is the environment. Returns None to fall back to click: for a different command, or for
    anything invalid or unusual.
    """
    words: list[str] = []
    given: dict[str, str] = {}
    rest = iter(arguments)
    try:
        lower, settings = _from_variables(variables), {}
        for word in rest:
            if not word.startswith("-") or word == "-":
                words.append(word)
                if words[0] != command:
                    return None
            elif word == "--" and words:
                words += rest
            else:
                spelling, equals, value = word.partition("=")
                name = _GLOBAL.get(spelling)
                takes_value = flags[spelling] if name is None else FLAGS[name].metavar is not None
                if (equals and not takes_value) or (name is None and not words):
                    return None
                if not equals:
                    value = next(rest) if takes_value else "true"
                if name is None:
                    given[spelling] = value
                else:
                    settings[name] = FLAGS[name].parse(value)
        return (
            Arguments(settings_from(with_files(merged(lower, settings))), words[1:], given) if words else None
        )
    except (ValueError, KeyError, StopIteration):
        return None


def _from_variables(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings in the environment. Raises ValueError for an invalid value, or a variable that is
    not handled here."""
    given = {name for name, value in variables.items() if value and name.startswith(_PREFIXES)}
    if variables.get("ETCDCTL_API") == "3":
        given.remove("ETCDCTL_API")
    if not given <= _VARIABLES.keys():
        raise ValueError("unusual variables")
    return {
        flag: FLAGS[flag].parse(variables[name]) for name, flag in _VARIABLES.items() if variables.get(name)
    }
