"""Parameter types that click lacks, and options shared by several commands."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from bench.config import VALUE_BYTES_MAX
from clientctl.cli.options import Quantity, combined


class FiniteRange(click.FloatRange):
    """Like click's FloatRange, but rejects `nan`."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> float:
        number: float = super().convert(value, parameter, context)
        if not math.isfinite(number):
            self.fail(f"{value} is not a finite number.", parameter, context)
        return number


def duration(low_s: float, high_s: float, *, min_open: bool = False) -> Quantity:
    """Return the type of a duration, for which a bare number is seconds."""
    return Quantity("s", FiniteRange(low_s, high_s, min_open=min_open))


VALUE_SIZE = Quantity("B", click.IntRange(0, VALUE_BYTES_MAX))


def directory_option(flag: str, name: str, about: str) -> Callable[[Any], Any]:
    """Return an option for an existing directory."""
    return click.option(flag, name, type=click.Path(exists=True, file_okay=False, path_type=Path), help=about)


ROUND_TRIP_OPTION = click.option(
    "--round-trip",
    "round_trip_ms",
    type=Quantity("ms", FiniteRange(0, 500)),
    help="Simulate a separate site for each node, this many ms from the others. Proxies and clients are at "
    "the first site.",
)

ETCD_COMPARISON_OPTIONS = combined(
    click.option(
        "--peer-flags",
        default="",
        metavar="FLAGS",
        help="Extra flags for etcd, such as '--election-timeout=300'.",
    ),
    directory_option(
        "--data-dir",
        "directory",
        "Directory for the clusters' data. Default: the temporary directory.",
    ),
)


def first_error(group: BaseExceptionGroup[Any]) -> str:
    """Return the text of the first error in a group, for the user."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return str(error)
