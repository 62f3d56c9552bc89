"""The options of the commands that cause or observe a leader failure in a running cluster."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click

from bench.live.observation import OBSERVED, Cues, Operator, Person
from bench.server_options import ServerOptions
from bench.trials.faults import display_name
from clientctl.cli.options import combined

ALL: Final = "all"
SYNONYMS: Final = {"stop": "term", "freeze": "pause"}
BY_SIGNAL: Final = ("kill", "term", "pause")
"""The faults that take only a signal, and so can also be caused on other machines."""

SSH_OPTIONS = combined(
    click.option(
        "--dir",
        "setup_directory",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="DIR",
        help="The directory that `clientctl setup` created. raftd-bench uses SSH to run the load on its "
        "client machine, and to cause each --fault.",
    ),
    click.option("--yes", is_flag=True, help="Cause the faults without asking."),
    click.option(
        "--cues",
        default="",
        metavar="FAULT,…",
        help="Request these faults on standard error. --dir passes this to the client machine.",
    ),
)


class LiveOptions(ServerOptions):
    """The values of the options that `measure` and `failover` share."""

    prefix: str | None
    trials: int | None
    setup_directory: Path | None
    yes: bool
    cues: str


class FaultChoice(click.Choice[str]):
    """Offers these faults and `all`. It also accepts the names that documents have for them."""

    def __init__(self, faults: tuple[str, ...]) -> None:
        super().__init__((*map(display_name, faults), ALL))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(display_name(value), param, ctx)


def faults_by_signal(wanted: str | None) -> list[str]:
    """Raises UsageError."""
    if wanted == "partition":
        raise click.UsageError("--fault partition only works on a cluster that this command starts")
    return [] if wanted is None else list(BY_SIGNAL) if wanted == ALL else [SYNONYMS.get(wanted, wanted)]


def operator_of(cues: str) -> tuple[Operator, list[str]]:
    """Return who causes the faults, and their names."""
    return (Cues(), cues.split(",")) if cues else (Person(), [OBSERVED])


def given(*names: str) -> list[str]:
    """Return the flags of those among these parameters that are on the command line."""
    context = click.get_current_context()
    return [
        parameter.opts[0]
        for parameter in context.command.params
        if parameter.name in names
        and context.get_parameter_source(parameter.name) is click.core.ParameterSource.COMMANDLINE
    ]


def is_remote_half() -> bool:
    """True if `--dir` has started this command on a client machine. The caller shows the results."""
    return bool(given("cues"))


def refuse(reason: str, *names: str) -> None:
    """Raise UsageError if one of these parameters is on the command line."""
    if flags := given(*names):
        raise click.UsageError(f"{flags[0]} {reason}")


def passed_on(flags: Mapping[str, object], *names: str) -> list[str]:
    """Return the arguments that give another `bench` those of these parameters that this one was given."""
    return [f"{flag}={flags[name]}" for name in names for flag in given(name)]
