"""Writes TOML, and changes single values in a TOML text without disturbing its comments or other values."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple


class _Statement(NamedTuple):
    text: str
    table: tuple[str, ...]
    """The table that it is in, or that it opens."""
    path: tuple[str, ...]
    """The table or key that it defines; empty for a comment or a blank line."""


def as_toml(settings: Mapping[str, object]) -> str:
    """Return one line for each setting."""
    return "".join(f"{_assignment(key, value)}\n" for key, value in settings.items())


def with_value(text: str, path: tuple[str, ...], value: object) -> str:
    """Return `text` with the key at `path` set to `value`, or removed if that is None.

    Raises ValueError if the text is not TOML, or is laid out so that the key has no lines of its own.
    """
    wanted = tomllib.loads(text)
    parent = wanted
    for name in path[:-1]:
        parent = parent.setdefault(name, {})
    if parent.get(path[-1]) == value:
        return text
    parent[path[-1]] = value
    newline = "\r\n" if "\r\n" in text else "\n"
    statements = list(_statements(text if text.endswith("\n") or not text else text + newline))
    texts = ["" if statement.path[: len(path)] == path else statement.text for statement in statements]
    if value is not None:
        comments = (_comment_of(statement.text) for statement in statements if statement.path == path)
        line = _assignment(path[-1], value) + "".join(comments) + newline
        siblings = [
            at for at, statement in enumerate(statements) if statement.table == path[:-1] and statement.path
        ]
        if siblings:
            texts[next((at for at in siblings if not texts[at]), siblings[-1])] += line
        elif len(path) == 1:
            texts.insert(0, line)
        else:
            texts.append(f"{newline}[{'.'.join(map(_key, path[:-1]))}]{newline}{line}")
    changed = "".join(texts)
    if _pruned(tomllib.loads(changed)) != _pruned(wanted):
        raise ValueError(f"{'.'.join(path)} has no line of its own")
    return changed


def _statements(text: str) -> Iterator[_Statement]:
    table: tuple[str, ...] = ()
    lines = ""
    for line in re.findall(r".*\n", text):
        lines += line
        try:
            parsed: Any = tomllib.loads(lines)
        except tomllib.TOMLDecodeError:
            continue  # the value continues on the next line
        keys: tuple[str, ...] = ()
        while isinstance(parsed, dict) and len(parsed) == 1:
            ((key, parsed),) = parsed.items()
            keys += (key,)
        if lines.lstrip().startswith("["):
            table, keys = keys, ()
            yield _Statement(lines, table, table)
        else:
            yield _Statement(lines, table, table + keys if keys else ())
        lines = ""


def _comment_of(statement: str) -> str:
    """Return the comment after an assignment, with the space before it."""
    for found in re.finditer(r"[ \t]*#", statement):
        with suppress(tomllib.TOMLDecodeError):  # the # is within the value
            tomllib.loads(statement[: found.start()])
            return statement[found.start() :].rstrip("\r\n")
    return ""


def _pruned(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table without removed keys and empty tables."""
    values = {key: _pruned(value) if isinstance(value, dict) else value for key, value in table.items()}
    return {key: value for key, value in values.items() if value not in (None, {})}


def _assignment(key: str, value: object) -> str:
    return f"{_key(key)} = {_value(value)}"


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(_assignment(key, item) for key, item in value.items())} }}"
    # JSON's escapes are TOML's, but for DEL and surrogate pairs.
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", "\\u007f")
