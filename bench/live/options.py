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
    """Offers these faults and `all`. It also accepts the names that the faults have in saved results."""

    def __init__(self, faults: tuple[str, ...]) -> None:
        super().__init__((*map(display_name, faults), ALL))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(display_name(value), param, ctx)


def faults_by_signal(wanted: str | None) -> list[str]:
    """Return the faults that --fault selects for a running cluster. Raises UsageError for a partition."""
    if wanted == "partition":
        raise click.UsageError("--fault partition only works on a cluster that this command starts")
    return [] if wanted is None else list(BY_SIGNAL) if wanted == ALL else [SYNONYMS.get(wanted, wanted)]


def operator_of(cues: str) -> tuple[Operator, list[str]]:
    """Return who causes the faults, and the faults' names. With --cues, the `raftd-bench` that has started
    this one over SSH causes them. Otherwise a person does."""
    return (Cues(), cues.split(",")) if cues else (Person(), [OBSERVED])


def flags_on_command_line(*names: str) -> list[str]:
    """Return the flags, such as --rate, of the named parameters that the user has typed."""
    context = click.get_current_context()
    return [
        parameter.opts[0]
        for parameter in context.command.params
        if parameter.name in names
        and context.get_parameter_source(parameter.name) is click.core.ParameterSource.COMMANDLINE
    ]


def is_started_over_ssh() -> bool:
    """True if `--dir` has started this command on a client machine. The caller shows the results."""
    return bool(flags_on_command_line("cues"))


def refuse(reason: str, *names: str) -> None:
    """Raise UsageError if one of these parameters is on the command line."""
    if flags := flags_on_command_line(*names):
        raise click.UsageError(f"{flags[0]} {reason}")


def forwarded_flags(flags: Mapping[str, object], *names: str) -> list[str]:
    """Return the arguments that forward the named parameters to another `raftd-bench`, if the user has typed
    them."""
    return [f"{flag}={flags[name]}" for name in names for flag in flags_on_command_line(name)]
