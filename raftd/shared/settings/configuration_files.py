"""Reads files of options: TOML, and YAML as etcd has it."""

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftd.shared.encoding.text_files import decode_text

YAML_ENDINGS: Final = (".yaml", ".yml")
_MISREAD: Final = (ValueError, LookupError, AttributeError, RecursionError)
"""What the parsers raise beside their own errors, for a date that does not exist and the like."""
_YAML_LINE: Final = re.compile(r"^[\w-]+:( |$)", re.MULTILINE)
_QUOTES_AND_COMMENTS: Final = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|(?:^|(?<=[ \t]))#.*""")
_INVISIBLE: Final = re.compile("[\u00a0\u2000-\u200d\u202f\u205f\u2060\u3000\ufeff]")
"""Copying from a web page or a word processor brings these in place of spaces."""


class Unquoted(NamedTuple):
    """A YAML value that is not text to YAML, such as `no` or `010`. Only the option knows which was meant."""

    text: str
    value: object


class ConfigurationError(Exception):
    """The options cannot be used. One line: what is wrong, where it was said, what would be right."""


def read_options(file: Path) -> dict[str, Any]:
    """Return the keys and values of the file of `--config-file`: YAML if its name says so, else TOML. Raises
    ConfigurationError."""
    if file.suffix.lower() in YAML_ENDINGS:
        return read_yaml(file)
    try:
        return read_toml(file)
    except ConfigurationError as error:
        if _YAML_LINE.search(_text(file)):
            raise ConfigurationError(
                f"{error}; it looks like YAML, whose name must end in .yaml or .yml"
            ) from None
        raise


def read_toml(file: Path) -> dict[str, Any]:
    """Raises ConfigurationError."""
    try:
        return tomllib.loads(_text(file))
    except _MISREAD as error:
        _refuse_invisible(file, _text(file))
        raise ConfigurationError(f"--config-file {file} is not valid TOML: {error}") from None


def read_yaml(file: Path) -> dict[str, Any]:
    """Leave out keys without a value, as etcd's sample has them. Raises ConfigurationError."""
    import yaml  # most programs have no such file

    class Loader(yaml.SafeLoader):
        pass

    def unquoted(loader: Loader, node: yaml.ScalarNode) -> Unquoted:
        return Unquoted(node.value, yaml.SafeLoader.yaml_constructors[node.tag](loader, node))

    for kind in ("bool", "int", "float", "timestamp"):
        Loader.add_constructor(f"tag:yaml.org,2002:{kind}", unquoted)
    text = _text(file)
    _refuse_invisible(file, text)  # YAML would take them for part of a key or a value
    try:
        found = yaml.load(text, Loader)
    except (yaml.YAMLError, *_MISREAD) as error:
        raise ConfigurationError(f"--config-file {file} is not valid YAML: {_one_line(error)}") from None
    if not isinstance(found or {}, dict):
        raise ConfigurationError(f"--config-file {file} has no keys with values")
    return {as_written(key): value for key, value in (found or {}).items() if value not in (None, [])}


def as_written(value: object) -> str:
    """Return a key or a value of a file as its author typed it."""
    return value.text if isinstance(value, Unquoted) else str(value)


def _refuse_invisible(file: Path, text: str) -> None:
    for number, line in enumerate(text.splitlines(), 1):
        if found := _INVISIBLE.search(_QUOTES_AND_COMMENTS.sub("", line)):
            what = f"{unicodedata.name(found[0]).lower()} (U+{ord(found[0]):04X})"
            raise ConfigurationError(
                f"--config-file {file} has a {what} in line {number}; delete it, or type a space"
            )


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())


def _text(file: Path) -> str:
    try:
        return decode_text(file.read_bytes())
    except OSError as error:
        raise ConfigurationError(f"cannot read --config-file {file}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigurationError(f"--config-file {file} is not UTF-8 text; save it as UTF-8") from None
