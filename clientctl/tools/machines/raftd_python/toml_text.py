"""Writes TOML, and changes single values in a TOML text without disturbing its comments or other values."""

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit.items import Table


def as_toml(settings: Mapping[str, object]) -> str:
    """Return one line for each setting."""
    return tomlkit.dumps({key: _inline(value) for key, value in settings.items()})


def with_value(text: str, path: tuple[str, ...], value: object) -> str:
    """Return `text` with the key at `path` set to `value`, or removed if that is None. Raises ValueError if
    the text is not TOML."""
    # tomlkit ends new lines with LF, whatever the others have.
    newline = "\r\n" if "\r\n" in text else "\n"
    document = tomlkit.parse(text.replace(newline, "\n").removesuffix("\n") + "\n" if text else "")
    parent: Any = document
    for name in path[:-1]:
        parent = parent.setdefault(name, {})
    if parent.get(path[-1]) == value:
        return text
    if value is None:
        del parent[path[-1]]
    else:
        _set(parent, path[-1], _inline(value))
    return document.as_string().replace("\n", newline)


def _set(table: Any, key: str, value: object) -> None:
    """Put a new key above the comments at the end of its table, because those introduce the next table."""
    body = table.value.body if isinstance(table, Table) else []
    comments = []
    # Entries without a key are comments or blank lines.
    while body and body[-1][0] is None:
        comments.append(body.pop())
    table[key] = value
    body.extend(reversed(comments))


def _inline(value: object) -> object:
    """Keep a table on its key's line."""
    if not isinstance(value, dict):
        return value
    table = tomlkit.inline_table()
    table.update(value)
    return table
