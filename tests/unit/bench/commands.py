"""Runs `bench` as a user does."""

from dataclasses import astuple

from click.testing import CliRunner

from bench.main import main
from tests.support.processes.commands import run_python


def refused(*arguments: str) -> str:
    """The complaint of a command that does not start."""
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code != 0
    return result.output


async def bench(*arguments: str) -> tuple[int, str, str]:
    """Exit status, output and complaints of `bench`."""
    return astuple(await run_python("bench", *arguments))
