"""Arguments and flags shared by several commands."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import click

from clientctl.arguments.flags_and_toml import described, is_text
from raftd.shared.settings.units import parse_duration, parse_size


class WholeNumber(click.ParamType):  # type: ignore[type-arg]  # not generic in older versions of click
    """A number from `low` that fits into a signed integer of `bits`. Unlike click's ranges, it keeps that
    limit out of the help, and out of messages that do not concern it."""

    name = "integer"

    def __init__(self, low: int, bits: int = 64) -> None:
        self._low, self._high = low, (1 << bits - 1) - 1

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        number: int = click.INT.convert(value, param, ctx)
        if number < self._low:
            self.fail(f"{number} is less than {self._low}", param, ctx)
        if number > self._high:
            self.fail(f"{number} is more than {self._high}", param, ctx)
        return number


INT64 = WholeNumber(0)
PREFIX = click.option("--prefix", is_flag=True, help="All keys that start with KEY.")
FROM_KEY = click.option("--from-key", is_flag=True, help="All keys from KEY on.")


class Quantity(click.ParamType):  # type: ignore[type-arg]  # not generic in older versions of click
    """A duration, or a size if `unit` is "B". A bare number, `bounds` and the result are in `unit`. An
    integer range rounds up."""

    def __init__(self, unit: str, bounds: WholeNumber | click.IntRange | click.FloatRange) -> None:
        self.name = "size" if unit == "B" else "duration"
        self._parse = parse_size if unit == "B" else partial(parse_duration, unit=unit)
        self._unit, self._bounds = unit, bounds

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        is_whole = not isinstance(self._bounds, click.FloatRange)
        with suppress(ValueError):  # unless it is a bare number
            number: Any = int(value) if is_whole else float(value)
            return self._bounds.convert(number, param, ctx)
        try:
            number = described(self._parse, value)
            return self._bounds.convert(math.ceil(number) if is_whole else number, param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        except click.BadParameter as error:
            self.fail(f"{value}: {error.message.rstrip('.')} {self._unit}", param, ctx)


TTL = Quantity("s", WholeNumber(1))
DAYS = Quantity("d", click.FloatRange(min=0, min_open=True))


def combined[Function: Callable[..., Any]](
    *decorators: Callable[[Function], Function],
) -> Callable[[Function], Function]:
    """Return one decorator that adds several arguments and flags, in this order."""

    def decorate(function: Function) -> Function:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def consistency_option[Function: Callable[..., Any]](help: str) -> Callable[[Function], Function]:
    """Return the flag --consistency, whose value is a `clientctl.requests.Consistency`."""
    return click.option(
        "--consistency",
        type=click.Choice(("l", "s", "linearizable", "serializable"), case_sensitive=False),
        default="l",
        callback=lambda _context, _flag, value: "serializable" if value[0] == "s" else "linearizable",
        help=help,
    )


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
