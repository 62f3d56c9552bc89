"""The help lists every command, with a whole sentence, and its examples are valid."""

import re
import shlex

import click
import pytest

from bench.main import main as bench
from clientctl.cli.examples import EXAMPLES
from clientctl.cli.root import root
from clientctl.main import run
from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import Answered, load
from raftd.shared.settings.configuration_files import ConfigurationError

DAEMONS = {"raftd": NodeConfiguration, "proxyd": ProxyConfiguration}
SCREEN_LINES = 24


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
    assert re.search(r"\[Leases, locks and queues\]\n  lease +Manage leases", asked_for)


@pytest.mark.parametrize(
    "context", [*groups(context_of(root, "clientctl")), *groups(context_of(bench, "bench"))]
)
def test_each_command_is_listed_once_with_a_whole_sentence(context):
    section = context.get_help().split("\nCommands:\n")[1].split("\n\n")[0]
    listed = re.findall(r"^  (\w\S*) +(.+(?:\n {5,}.+)*)", section, re.MULTILINE)
    visible = [name for name, it in context.command.commands.items() if not it.hidden]
    assert sorted(name for name, _ in listed) == sorted(visible)
    assert not [name for name, summary in listed if not summary.endswith(".") or summary.endswith("...")]


def first_screen(text):
    return "\n".join(text.splitlines()[:SCREEN_LINES])


def test_the_first_screen_has_examples_and_commands_except_as_etcdctl(capfd):
    run(["--help"])
    assert re.search(r"Examples:.*--ttl.*--upgrade.*Commands:", first_screen(capfd.readouterr().out), re.S)
    run(["etcdctl", "--help"])
    run(["etcdctl", "put", "--help"])
    assert "Examples:" not in capfd.readouterr().out


@pytest.mark.parametrize(("program", "essential"), [("raftd", "--name"), ("proxyd", "--endpoints")])
def test_a_daemon_groups_all_flags_and_begins_with_the_essential(program, essential):
    with pytest.raises(Answered) as answer:
        load(DAEMONS[program], program, "", "About.", ["--help"], {})
    assert re.search(f"Examples:.*Common flags:\n  {essential} ", first_screen(str(answer.value)), re.S)
    assert "Other flags" not in str(answer.value)


@pytest.mark.parametrize("program", DAEMONS)
def test_a_daemon_answers_a_guessed_flag_with_the_real_one(program):
    for guess, meant in DAEMONS[program].guide.synonyms.items():
        with pytest.raises(ConfigurationError, match=rf"did you mean --{meant}\?"):
            load(DAEMONS[program], program, "", "", [f"--{guess}", "3000"], {})


@pytest.mark.parametrize("command", EXAMPLES)
def test_a_command_shows_its_examples(command, capfd):
    assert run([*command.split(), "--help"]) == 0
    assert "\nExamples:\n" in capfd.readouterr().out


def examples():
    text = "\n".join([*EXAMPLES.values(), *(it.guide.examples for it in DAEMONS.values())])
    lines = text.replace("\\\n", "").splitlines()
    return [words for line in lines if (words := shlex.split(line.removesuffix("&"), comments=True))]


@pytest.mark.parametrize("words", examples(), ids=" ".join)
def test_each_example_is_accepted(words, monkeypatch, tmp_path):
    (tmp_path / "cluster.pem").touch()
    program, *arguments = (word.replace("~", str(tmp_path)) for word in words)
    if program in DAEMONS:
        load(DAEMONS[program], program, "", "", arguments, {})
        return
    monkeypatch.setattr(click.Command, "invoke", lambda *_: None)  # parse it, but do not run it
    {"clientctl": root, "raftd-bench": bench}[program].main(arguments, program, standalone_mode=False)
