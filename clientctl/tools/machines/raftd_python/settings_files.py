"""Merges a folder's settings into the files on a machine, which may have been edited there."""

import re
import tomllib
from contextlib import suppress
from typing import Final

from clientctl.tools.machines.raftd_python.toml_text import with_value

BACKUP_FILE: Final = "backup.env"
_STATE: Final = "initial-cluster-state"
_MACHINE_LISTS: Final = ("initial-cluster", "endpoints", _STATE)
"""The settings that say where a server's cluster is. The folder's values always replace those on the
machine."""
_QUOTED: Final = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
_VARIABLE: Final = re.compile(
    rf"^[ \t]*([A-Za-z_]\w*)[ \t]*=((?:[ \t]*(?:{_QUOTED}))*)((?:\\.|[^\n])*)\n?",
    re.MULTILINE | re.DOTALL | re.ASCII,
)


def environment_of(text: str) -> dict[str, str]:
    """Return the variables of a backup.env, as systemd reads them. Raises ValueError for a line that it would
    skip or misread; the message reveals no value."""
    variables = {}
    position = 0
    if stray := re.search("\r(?!\n)|\0", text):
        number = text.count("\n", 0, stray.start()) + 1
        raise ValueError(f"line {number}, has a control character, which systemd misreads: retype it")
    while position < len(text):
        number = text.count("\n", 0, position) + 1
        if assignment := _VARIABLE.match(text, position):
            try:
                variables[assignment[1]] = _value_of(assignment)
            except ValueError as error:
                raise ValueError(f"line {number}, {error}") from None
            position = assignment.end()
            continue
        line, _, _ = text[position:].partition("\n")
        if re.match(r"\s*export\s", line):
            raise ValueError(f"line {number}, begins with `export`, so systemd skips it: remove that word")
        if line.lstrip(" \t\r")[:1] not in ("", "#", ";"):
            raise ValueError(f"line {number}, is not NAME=VALUE, so systemd skips it: correct or remove it")
        if line.endswith("\\"):
            raise ValueError(
                f"line {number}, ends with a backslash, so systemd before 254 skips the next line: remove it"
            )
        position += len(line) + 1
    return variables


def _value_of(assignment: re.Match[str]) -> str:
    name = assignment[1]
    quoted = assignment[2]
    rest = assignment[3].lstrip(" \t")
    if "\r\n" in quoted + rest or rest.endswith("\\\r"):
        raise ValueError("has a value that continues after a Windows line ending: join its lines")
    pieces = re.findall(r"\\.|.", rest, re.DOTALL)
    while pieces and pieces[-1] in " \t\r":
        pieces.pop()
    if rest.startswith(("'", '"')) or "\\" in pieces:
        raise ValueError("ends within a value: close its quote, or remove the last backslash")
    if re.search(r"(^|\s)#", rest):
        raise ValueError(f"ends with a comment, which systemd adds to {name}: move it to a line of its own")
    # A quote within a value is an ordinary character.
    bare = "".join(piece[-1] for piece in pieces if piece != "\\\n")
    if not (bare[:1] + bare[-1:]).isprintable():
        raise ValueError(f"has an invisible character, which systemd adds to {name}: retype it")
    return "".join(map(_unquoted, re.findall(_QUOTED, quoted, re.DOTALL))) + bare


def _unquoted(text: str) -> str:
    return text[1:-1] if text[0] == "'" else re.sub(r'\\\n|\\(["\\`$])', r"\1", text[1:-1])


def backup_url(text: str) -> str:
    """Return the URL in the text of a backup.env, whatever is wrong with its other lines."""
    with suppress(ValueError):
        return environment_of(_assignments_by_name(text).get("BACKUP_URL", "")).get("BACKUP_URL", "")
    return ""


def with_backup_url(text: str, url: str) -> str:
    return text if backup_url(text) == url else with_variable(text, "BACKUP_URL", url)


def with_variable(text: str, name: str, value: str) -> str:
    """Return the text of a backup.env with this value, or without the variable if the value is empty."""
    assignment = f"{name}={value}" if value else ""
    return _merged_variables(text, delivered=_assignments_by_name(text).get(name, ""), wanted=assignment)


def without_bootstrap(text: str) -> str:
    """Return a node's settings, changed so that an empty data directory does not bootstrap a cluster, unless
    they have an initial-cluster-state of their own. Raises ValueError."""
    is_given = any(key.replace("_", "-") == _STATE for key in tomllib.loads(text))
    return text if is_given else with_value(text, (_STATE,), "existing")


def merged(name: str, installed: str, delivered: str, wanted: str) -> str:
    """Return the installed text with the folder's lists of machines, and with what else has changed in the
    folder since the last delivery. Raises ValueError."""
    if name == BACKUP_FILE:
        return wanted if installed == delivered else _merged_variables(installed, delivered, wanted)
    before, after = tomllib.loads(delivered), tomllib.loads(wanted)
    spellings = {key.replace("_", "-"): key for key in tomllib.loads(installed)}
    for key in {**before, **after}:
        if key in _MACHINE_LISTS or before.get(key) != after.get(key):
            installed = with_value(installed, (spellings.get(key, key),), after.get(key))
    settings = tomllib.loads(installed)
    key = "initial-advertise-peer-urls"
    if key in after and (own_url := settings.get(key, settings.get("listen-peer-urls"))) != after[key]:
        raise ValueError(f"its peer URL is {own_url}, but the other nodes are told {after[key]}")
    return installed


def _merged_variables(installed: str, delivered: str, wanted: str) -> str:
    """Like `merged`, for an environment file."""
    present, before, after = map(_assignments_by_name, (installed, delivered, wanted))
    changed = {
        name: f"{after[name]}\n" if name in after else ""
        for name in before | after
        if before.get(name) != after.get(name)
    }
    text = _VARIABLE.sub(lambda match: changed.get(match[1], match[0]), installed)
    added = "".join(line for name, line in changed.items() if name not in present)
    return text + ("\n" if added and text and not text.endswith("\n") else "") + added


def _assignments_by_name(text: str) -> dict[str, str]:
    return {match[1]: match[0].rstrip() for match in _VARIABLE.finditer(text)}


def differences(name: str, installed: str, wanted: str) -> list[str]:
    """Return the settings of `wanted` that the installed text lacks, or has with another value."""
    if installed == wanted:
        return []
    installed_values, wanted_values = (
        _assignments_by_name(text)
        if name == BACKUP_FILE
        else {key.replace("_", "-"): value for key, value in tomllib.loads(text).items()}
        for text in (installed, wanted)
    )
    return [key for key in wanted_values if installed_values.get(key) != wanted_values[key]]


def differs_only_in_machines(installed: str, text: str) -> bool:
    """True if two TOML texts differ at most in the settings in `_MACHINE_LISTS`."""
    lists = dict.fromkeys(_MACHINE_LISTS)
    return tomllib.loads(installed) | lists == tomllib.loads(text) | lists


def adds_members(installed: str, text: str) -> bool:
    installed_members, wanted_members = (
        set(str(tomllib.loads(toml).get("initial-cluster")).split(",")) for toml in (installed, text)
    )
    return not wanted_members <= installed_members
