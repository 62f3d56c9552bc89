"""Arguments and flags shared by several commands."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
lazy from pathlib import Path

import click

from clientctl.arguments.flags_and_toml import described, is_text
from clientctl.arguments.key_ranges import key_range
from clientctl.cli.parsing import follows_etcdctl
from raftd.shared.settings.units import parse_duration, parse_size


class WholeNumber(click.ParamType[int]):
    """An integer of at least `low` that fits into a signed integer of `bits` bits. Unlike click's ranges, it
    mentions the huge upper limit neither in the help nor in the error for a number that is too small."""

    name = "integer"

    def __init__(self, low: int, bits: int = 64) -> None:
        self._low = low
        self._high = (1 << (bits - 1)) - 1

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        number: int = click.INT.convert(value, param, ctx)
        if number < self._low:
            self.fail(f"{number} is less than {self._low}", param, ctx)
        if number > self._high:
            self.fail(f"{number} is greater than {self._high}", param, ctx)
        return number


INT64 = WholeNumber(0)
PREFIX = click.option("--prefix", is_flag=True, help="All keys that start with KEY.")
FROM_KEY = click.option("--from-key", is_flag=True, help="All keys from KEY onwards.")


class Quantity(click.ParamType[Any]):
    """A duration, or a size if `unit` is "B". A bare number, `bounds` and the result are in `unit`. An
    integer range rounds up."""

    def __init__(self, unit: str, bounds: WholeNumber | click.IntRange | click.FloatRange) -> None:
        self.name = "size" if unit == "B" else "duration"
        self._parse = parse_size if unit == "B" else partial(parse_duration, unit=unit)
        self._unit, self._bounds = unit, bounds

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        is_whole = not isinstance(self._bounds, click.FloatRange)
        with suppress(ValueError):  # first try it as a bare number
            number: Any = int(value) if is_whole else float(value)
            if is_whole or not math.isnan(number):  # nan is within every range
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


def parse_prefix(context: click.Context, parameter: click.Parameter, value: str | None) -> bytes:
    """Like `parse_bytes`, for a prefix that limits which keys are written. An empty value is refused, so that
    an unset shell variable does not remove the limit."""
    if value == "" and not follows_etcdctl(context):
        raise click.BadParameter("it is empty; for no prefix, leave the flag out", context, parameter)
    return parse_bytes(context, parameter, value) or b""


class Directory(click.Path):
    """The value of a command's own --dir. An empty one does not stand for the current directory."""

    def __init__(self, *, exists: bool = False) -> None:
        super().__init__(exists=exists, file_okay=False, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("must name a directory", param, ctx)
        return super().convert(value, param, ctx)


def parse_text(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Validate an argument that servers store as text. Raises click's BadParameter if it is not UTF-8."""
    if value is not None and not is_text(value):
        raise click.BadParameter("it is not UTF-8 text", context, parameter)
    return value


def parse_name(context: click.Context, parameter: click.Parameter, value: str | None) -> bytes | None:
    """Like `parse_bytes`, but refuses an empty value, which most likely comes from an unset shell
    variable."""
    if value == "":
        raise click.BadParameter("it is empty", context, parameter)
    return parse_bytes(context, parameter, value)


def parse_lease_id(context: click.Context, parameter: click.Parameter, value: str) -> int:
    """Parse a lease id, which etcdctl always writes in hexadecimal."""
    try:
        lease = -1 if value.lower().startswith("0x") else int(value, 16)
    except ValueError:
        lease = -1
    if not 0 <= lease < 1 << 63:
        text = f"{value!r} is not a lease ID; give it in hexadecimal, as shown by lease list and --hex"
        raise click.BadParameter(text, context, parameter)
    return lease


def check_range(range_end: bytes | str | None, prefix: bool, from_key: bool) -> None:
    """Raise click's UsageError if a range is given in two ways."""
    if prefix and from_key:
        raise click.UsageError("--prefix and --from-key are mutually exclusive")
    if range_end is not None and (prefix or from_key):
        raise click.UsageError("RANGE_END cannot be given with --prefix or --from-key")


KEYS_TO_CHANGE = combined(
    click.argument("key", required=False, callback=parse_bytes),
    click.argument("range_end", required=False, callback=parse_bytes),
    PREFIX,
    FROM_KEY,
    click.option(
        "--range", "is_range", is_flag=True, help="All keys from KEY up to but excluding RANGE_END."
    ),
    click.option("--all", "all_keys", is_flag=True, allow_from_autoenv=False, help="All keys; omit KEY."),
)
"""The arguments of `keys_to_change`."""


def keys_to_change(
    key: bytes | None, range_end: bytes | None, prefix: bool, from_key: bool, is_range: bool, all_keys: bool
) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` for a command that deletes keys, reverts them or grants access to
    them. An empty or an extra argument is refused, so that it cannot select more keys by accident. Raises
    click's UsageError."""
    context = click.get_current_context()
    check_range(range_end, prefix, from_key)
    if all_keys:
        if key or range_end is not None:
            raise click.UsageError(
                "--all cannot be used with KEY or RANGE_END; to select the keys that start with KEY, give "
                "--prefix"
            )
        return key_range(b"", None, prefix=True, from_key=False)
    if key is None:
        raise click.MissingParameter(
            ctx=context,
            param=next(parameter for parameter in context.command.params if parameter.name == "key"),
            param_hint="KEY",
        )
    if not follows_etcdctl(context):
        if not key:
            raise click.UsageError("KEY is empty; if you mean all keys, give --all instead")
        if range_end is not None and not is_range:
            raise click.UsageError(
                f"{context.info_name} takes one key; to select the range between two keys, add --range"
            )
    return key_range(key, range_end, prefix=prefix, from_key=from_key)
