"""Arguments and flags shared by several commands."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from clientctl.cli.settings import is_text

_Function = TypeVar("_Function", bound=Callable[..., Any])


INT64 = click.IntRange(0, (1 << 63) - 1)
PREFIX = click.option("--prefix", is_flag=True, help="All keys that start with KEY.")
FROM_KEY = click.option("--from-key", is_flag=True, help="All keys from KEY on.")


def combined(*decorators: Callable[[_Function], _Function]) -> Callable[[_Function], _Function]:
    """Return one decorator that adds several arguments and flags, in this order."""

    def decorate(function: _Function) -> _Function:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def parse_bytes(context: click.Context, parameter: click.Parameter, value: str | None) -> bytes | None:
    """Return an argument's original bytes, whatever their encoding."""
    return None if value is None else value.encode("utf-8", "surrogateescape")


def parse_text(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Validate an argument that servers store as text. Raises click's BadParameter if it is not UTF-8."""
    if value is not None and not is_text(value):
        raise click.BadParameter("it is not UTF-8 text", context, parameter)
    return value


def parse_lease_id(context: click.Context, parameter: click.Parameter, value: str) -> int:
    """Parse a lease id, which etcdctl always writes in hexadecimal."""
    try:
        lease = -1 if value.lower().startswith("0x") else int(value, 16)
    except ValueError:
        lease = -1
    if not 0 <= lease < 1 << 63:
        text = f"{value!r} is not the id of a lease; give it in hexadecimal, as lease list shows it"
        raise click.BadParameter(text, context, parameter)
    return lease


def check_range(range_end: bytes | None, prefix: bool, from_key: bool) -> None:
    """Raise click's UsageError if a range is given in two ways."""
    if prefix and from_key:
        raise click.UsageError("--prefix and --from-key exclude each other")
    if range_end is not None and (prefix or from_key):
        raise click.UsageError("RANGE_END cannot be given with --prefix or --from-key")
