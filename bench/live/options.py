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
"""For each fault that --fault spells differently: its name in saved results."""
BY_SIGNAL: Final = ("kill", "term", "pause")
"""The faults that are caused just by sending a signal, and so can also be caused on other machines."""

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


def selected_signal_faults(wanted: str | None) -> list[str]:
    """Return the faults that --fault selects for a running cluster. Raises UsageError for a partition."""
    if wanted == "partition":
        raise click.UsageError("--fault partition only works on a cluster that this command starts")
    if wanted is None:
        return []
    return list(BY_SIGNAL) if wanted == ALL else [SYNONYMS.get(wanted, wanted)]


def operator_of(cues: str) -> tuple[Operator, list[str]]:
    """Return who causes the faults, and the faults' names. With --cues, this process prints a *cue* when a
    fault is due, and the `raftd-bench` that has started it over SSH causes the fault. Otherwise a person
    causes a fault of any kind, which is recorded as OBSERVED."""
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
    """True if `--dir` has started this command on a client machine. The `raftd-bench` that has started it
    shows the results."""
    return bool(flags_on_command_line("cues"))


def refuse_if_typed(reason: str, *names: str) -> None:
    """Raise UsageError if one of these parameters is on the command line."""
    if flags := flags_on_command_line(*names):
        raise click.UsageError(f"{flags[0]} {reason}")


def forwarded_flags(values: Mapping[str, object], *names: str) -> list[str]:
    """Return the arguments that forward the named parameters to another `raftd-bench`, if the user has typed
    them."""
    return [f"{flag}={values[name]}" for name in names for flag in flags_on_command_line(name)]
