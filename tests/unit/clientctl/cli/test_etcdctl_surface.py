"""clientctl has each command and each flag of etcdctl.

`tests/unit/clientctl/cli/etcdctl_surface.py` makes the table from the help texts of etcdctl.
"""

import json

import click
import pytest

from clientctl.cli.root import root
from tests.unit.clientctl.cli.etcdctl_surface import SURFACE, flags, surface

SUBCOMMANDS: dict[str, dict[str, str]] = json.loads(SURFACE.read_text())


def command_of(subcommand: str) -> click.Command:
    """Return the command; the last word may also be an argument, such as a shell's name."""
    context = click.Context(root, info_name="clientctl", **root.context_settings)
    command: click.Command = root
    for word in subcommand.split():
        if isinstance(command, click.Group):
            found = command.get_command(context, word)
            assert found is not None, f"there is no {subcommand}"
            command = found
        else:
            (argument,) = (parameter for parameter in command.params if isinstance(parameter, click.Argument))
            assert word in argument.type.choices, f"{command.name} does not take {word}"
    return command


@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_each_command_has_all_flags(subcommand: str) -> None:
    command = command_of(subcommand)
    # click keeps the help flag that it made for the first context.
    context = click.Context(command, info_name=subcommand, help_option_names=["-h", "--help"])
    known = {
        spelling: "switch" if option.is_flag else "value"
        for option in command.get_params(context)
        if isinstance(option, click.Option)
        for spelling in option.opts
    }
    assert SUBCOMMANDS[subcommand].items() <= known.items()


def test_the_table_has_what_people_use() -> None:
    """The help texts were understood."""
    assert len(SUBCOMMANDS) > 60
    assert SUBCOMMANDS["get"]["--prefix"] == "switch"
    assert SUBCOMMANDS["get"]["--limit"] == "value"
    assert SUBCOMMANDS[""]["-w"] == "value"


def test_flags_are_read_from_a_help_text() -> None:
    text = '  -h, --help[=false]\thelp for get\n      --limit=0\tMaximum\n      --order=""\tOrder; ASCEND\n'
    assert flags(text) == {"-h": "switch", "--help": "switch", "--limit": "value", "--order": "value"}


@pytest.mark.needs("etcdctl")
def test_the_table_is_that_of_the_installed_etcdctl() -> None:
    for subcommand, found in surface("etcdctl").items():
        assert found.items() <= SUBCOMMANDS[subcommand].items(), (
            "run tests/unit/clientctl/cli/etcdctl_surface.py"
        )
