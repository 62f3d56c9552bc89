"""A click parameter type for output files."""

import os
from pathlib import Path
from typing import Any

import click


class OutputPath(click.Path):
    """The path of a file to write. `-` is standard output, whereas `./-` is a file of that name, although
    `Path` would normalize it to `-`."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        return path.absolute() if str(path) == "-" and str(value) != "-" else path
