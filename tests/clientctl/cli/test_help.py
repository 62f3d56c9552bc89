"""The help lists every command, with a whole sentence."""

import re

import click
import pytest

from bench.main import main as bench
from clientctl.cli.application import root
from clientctl.main import run


def groups(context):
    """Yield the context of a group of commands, and those of the groups in it."""
    yield pytest.param(context, id=context.command_path)
    for name in context.command.list_commands(context):
        if isinstance(command := context.command.commands[name], click.Group):
            yield from groups(click.Context(command, context, name))


def context_of(program, name):
    return click.Context(program, info_name=name, **program.context_settings)


def test_without_arguments_it_prints_the_help_by_subject(capfd):
    assert run(["--help"]) == 0
    asked_for = capfd.readouterr().out
    assert run([]) == 2
    assert capfd.readouterr() == ("", asked_for)
    assert re.search(r"\[Leases and locks\]\n  lease +Manage leases", asked_for)


@pytest.mark.parametrize(
    "context", [*groups(context_of(root, "clientctl")), *groups(context_of(bench, "bench"))]
)
def test_each_command_is_listed_once_with_a_whole_sentence(context):
    section = context.get_help().split("\nCommands:\n")[1].split("\n\n")[0]
    listed = re.findall(r"^  (\w\S*) +(.+(?:\n {5,}.+)*)", section, re.MULTILINE)
    visible = [name for name, it in context.command.commands.items() if not it.hidden]
    assert sorted(name for name, _ in listed) == sorted(visible)
    assert not [name for name, summary in listed if not summary.endswith(".") or summary.endswith("...")]
