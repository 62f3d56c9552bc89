"""Reads configuration files: TOML, and etcd's YAML."""

import re
from pathlib import Path
from typing import Any, Final, NamedTuple
lazy import tomllib
lazy import unicodedata

lazy import yaml

from raftd.shared.encoding.text_files import NOT_UTF_8, decode_text

YAML_ENDINGS: Final = (".yaml", ".yml")
_PARSER_ERRORS: Final = (ValueError, LookupError, AttributeError, RecursionError)
"""What the parsers raise besides their own errors, for example for an impossible date."""
_YAML_START: Final = re.compile(r"""(?:\s|#.*\n)*+(?:---|\{|["']?[\w-]+["']?[ \t]*:)""")
"""Matches the first line of YAML, or of JSON, which YAML includes."""
_EXPONENT: Final = re.compile(r"\d+(?:\.\d*)?[eE][-+]?\d+$")
"""etcd's parser treats this as a number, whereas PyYAML requires a decimal point and a signed exponent."""


class Unquoted(NamedTuple):
    """An unquoted YAML scalar such as `no` or `010`, kept as both text and value. The option decides which
    was meant."""

    text: str
    value: object


class ConfigurationError(Exception):
    """The options are invalid. Each line of the message says what is wrong, where, and how to fix it."""


def read_options(file: Path) -> tuple[dict[str, Any], bool]:
    """Return the keys of the `--config-file`, and True if it is YAML rather than TOML. etcd's file may have
    any name, so the content decides unless the extension does. Raises ConfigurationError."""
    if file.suffix.lower() not in YAML_ENDINGS:
        try:
            return read_toml(file), False
        except ConfigurationError:
            if not _YAML_START.match(_text(file)):
                raise
    return read_yaml(file), True


def read_toml(file: Path) -> dict[str, Any]:
    """Read a TOML file. Raises ConfigurationError."""
    try:
        return tomllib.loads(_text(file))
    except _PARSER_ERRORS as error:
        raise ConfigurationError(f"--config-file {file} is not valid TOML: {error}") from None


def read_yaml(file: Path) -> dict[str, Any]:
    """Read a YAML file, omitting keys without a value, as found in etcd's sample. Raises
    ConfigurationError."""

    class Loader(yaml.CSafeLoader):
        """Unlike PyYAML's own parser, libyaml accepts tabs within a line, as etcd's parser does."""

    def unquoted(loader: Loader, node: yaml.ScalarNode) -> Unquoted:
        return Unquoted(node.value, yaml.SafeLoader.yaml_constructors[node.tag](loader, node))

    for kind in ("bool", "int", "float", "timestamp"):
        Loader.add_constructor(f"tag:yaml.org,2002:{kind}", unquoted)
    Loader.add_implicit_resolver("tag:yaml.org,2002:float", _EXPONENT, list("0123456789"))
    text = _text(file)
    try:
        for token in yaml.scan(text, Loader):
            # YAML would treat an invisible character as part of an unquoted key or value.
            if isinstance(token, yaml.ScalarToken) and token.plain and token.start_mark:
                _refuse_invisible(file, token.value, token.start_mark.line + 1)
        documents = [document for document in yaml.load_all(text, Loader) if document]
    except (yaml.YAMLError, *_PARSER_ERRORS) as error:
        _refuse_invisible(file, text, 1)  # the likely cause
        raise ConfigurationError(f"--config-file {file} is not valid YAML: {_one_line(error)}") from None
    if len(documents) > 1:
        raise ConfigurationError(
            f"--config-file {file} contains several documents; remove the --- between them"
        )
    keys = documents[0] if documents else {}
    if not isinstance(keys, dict):
        raise ConfigurationError(f"--config-file {file} has no keys with values")
    return {as_written(key): value for key, value in keys.items() if value not in (None, [])}


def _refuse_invisible(file: Path, text: str, first_line: int) -> None:
    for number, line in enumerate(text.split("\n"), first_line):
        if stray := next(
            (character for character in line if not (character.isascii() or character.isprintable())), None
        ):
            what = f"{unicodedata.name(stray, 'character').lower()} (U+{ord(stray):04X})"
            raise ConfigurationError(f"--config-file {file} has a {what} on line {number}; retype it")


def as_written(value: object) -> str:
    """Return a key or value exactly as it was written in the file."""
    return value.text if isinstance(value, Unquoted) else str(value)


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())


def _text(file: Path) -> str:
    try:
        return decode_text(file.read_bytes())
    except OSError as error:
        raise ConfigurationError(f"cannot read --config-file {file}: {error.strerror}") from None
    except UnicodeError:
        raise ConfigurationError(f"--config-file {file} {NOT_UTF_8}") from None
