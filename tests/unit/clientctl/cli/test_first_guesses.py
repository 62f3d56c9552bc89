"""A person's first guesses lead to the command that works."""

import re
import shlex

import click
import pytest
from click.shell_completion import ShellComplete

from clientctl.cli.root import root
from clientctl.main import run


@pytest.mark.parametrize(
    ("line", "pointer"),
    [
        ("keys", "did you mean ls?"),
        ("member ls", "did you mean list?"),
        ("upgrade", "deliver --upgrade"),
        ("install", "setup and deliver"),
        ("uninstall", "teardown"),
        ("status", "endpoint status"),
        ("health", "endpoint health"),
        ("get a --json", "--write-out json"),
        ("--prefix get a", "after the command: get --prefix"),
        ("--keys lease timetolive 1", "after the command: lease timetolive --keys"),
        ("lock a ls -l", "lock NAME -- COMMAND"),
        ("put counter -5", "put KEY -- VALUE"),
        ("user add bob", "--no-password"),
    ],
)
def test_a_slip_gets_its_pointer(capfd, line, pointer):
    assert run(line.split()) == 2
    assert pointer in capfd.readouterr().err


def test_global_flags_are_completed_after_a_command():
    offered = ShellComplete(root, {}, "clientctl", "_").get_completions(["get", "a"], "--end")
    assert [item.value for item in offered] == ["--endpoints"]


def helps(context):
    yield context.get_help()
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            yield from helps(click.Context(group.commands[name], context, name))


def test_the_help_has_defaults_and_no_huge_ranges():
    text = "".join(helps(click.Context(root, info_name="clientctl", **root.context_settings)))
    assert "[default: 60]" in " ".join(text.split())
    assert not re.search(r"<=\d{10}", text)


@pytest.fixture
def on_terminal(monkeypatch):
    monkeypatch.setattr("clientctl.cli.keys.kv.is_read_by_person", lambda as_etcdctl: True)


@pytest.mark.usefixtures("on_terminal")
def test_an_absent_key_mentions_the_keys_below_it(clientctl):
    assert (*clientctl("get", "config/"), clientctl.stderr) == (1, b"", "")
    clientctl("put", "config/a", "1")
    assert clientctl("get", "config/") == (1, b"")
    assert "add --prefix" in clientctl.stderr


def test_a_script_gets_no_hint(clientctl):
    clientctl("put", "config/a", "1")
    assert (*clientctl("get", "config/"), clientctl.stderr) == (1, b"", "")
    assert (*clientctl("get", "config*"), clientctl.stderr) == (1, b"", "")


@pytest.mark.usefixtures("on_terminal")
def test_a_wildcard_leads_to_a_command_that_lists_the_keys(clientctl):
    clientctl("put", "my config/a", "1")
    assert clientctl("get", "my config*") == (1, b"")
    suggested = shlex.split(clientctl.stderr.partition("Try: clientctl")[2])
    assert clientctl(*suggested) == (0, b"my config/a\n1\n")
