"""Files that are named on a command line."""

import os
from pathlib import Path
from typing import Any

import click


class OutputPath(click.Path):
    """The path of a file to write. `-` is standard output; `./-` is a file of that name, which `Path` would
    make the same."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        return path.absolute() if str(path) == "-" and str(value) != "-" else path
