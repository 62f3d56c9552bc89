"""clientctl has each verb and each flag of etcdctl.

`tests/clientctl/etcdctl_surface.py` makes the table from the help texts of etcdctl.
"""

import json

import click
import pytest

from clientctl.main import root
from tests.clientctl.etcdctl_surface import SURFACE, flags, surface

VERBS: dict[str, dict[str, str]] = json.loads(SURFACE.read_text())


def command_of(verb: str) -> click.Command:
    """Return the command; the last word may also be an argument, such as a shell's name."""
    context = click.Context(root, info_name="clientctl")
    command: click.Command = root
    for word in verb.split():
        if isinstance(command, click.Group):
            found = command.get_command(context, word)
            assert found is not None, f"there is no {verb}"
            command = found
        else:
            (argument,) = (parameter for parameter in command.params if isinstance(parameter, click.Argument))
            assert word in argument.type.choices, f"{command.name} does not take {word}"
    return command


@pytest.mark.parametrize("verb", VERBS)
def test_each_verb_has_all_flags(verb: str) -> None:
    command = command_of(verb)
    # click keeps the help flag that it made for the first context.
    context = click.Context(command, info_name=verb, help_option_names=["-h", "--help"])
    known = {
        spelling: "switch" if option.is_flag else "value"
        for option in command.get_params(context)
        if isinstance(option, click.Option)
        for spelling in option.opts
    }
    assert VERBS[verb].items() <= known.items()


def test_the_table_has_what_people_use() -> None:
    """The help texts were understood."""
    assert len(VERBS) > 60
    assert VERBS["get"]["--prefix"] == "switch"
    assert VERBS["get"]["--limit"] == "value"
    assert VERBS[""]["-w"] == "value"


def test_flags_are_read_from_a_help_text() -> None:
    text = '  -h, --help[=false]\thelp for get\n      --limit=0\tMaximum\n      --order=""\tOrder; ASCEND\n'
    assert flags(text) == {"-h": "switch", "--help": "switch", "--limit": "value", "--order": "value"}


@pytest.mark.needs("etcdctl")
def test_the_table_is_that_of_the_installed_etcdctl() -> None:
    for verb, found in surface("etcdctl").items():
        assert found.items() <= VERBS[verb].items(), "run tests/clientctl/etcdctl_surface.py"
