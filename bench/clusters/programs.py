"""Command lines for the programs of the installation that `bench` itself belongs to."""

import sys
from pathlib import Path


def command(module: str, *arguments: str) -> tuple[str, ...]:
    """Return the command that runs a module of this installation.

    Without -P, Python looks in the working directory first. A compiled `bench` that is run inside a checkout
    would then measure the checkout's plain source.
    """
    is_run_from_checkout = Path(__file__).resolve().parents[2] == Path.cwd().resolve()
    return (sys.executable, *(() if is_run_from_checkout else ("-P",)), "-m", module, *arguments)
