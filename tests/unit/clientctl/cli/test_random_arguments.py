"""No command line ends with a traceback, whatever it contains."""

import random
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from clientctl.cli.root import root
from tests.support.seeds import seeds
from tests.unit.clientctl.command_line import CommandLine

VALUES = (
    *("", " ", "a", "é", "\udcff", "\x01\n", "-", "--", "=", "a=b", "{", "0", "1", "-1", "0x5", "9" * 20),
    *("1s", "json", "true", "read", "joe:pw", "127.0.1.1:1", "http://127.0.1.1:1", "/absent/x", "f" * 16),
)
STDIN = (b"", b"x", b"\n\n\n", b"\xff\xfe\x00")
WAITING = {"check", "elect", "keep-alive", "lock", "make-mirror", "run", "save", "watch"}
"""Commands that may run until they are interrupted."""
WATCHING = {"history", "undelete"}
"""Commands that watch the past, which the nodes of these tests do not serve."""
ELSEWHERE = {"certs", "restore"}
"""Commands that write files."""
STATUSES = {0, 1, 2, 3, 4, 128}


def subcommands(command: click.Command, context: click.Context, *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the words of each command."""
    if not isinstance(command, click.Group):
        yield path
        return
    for name in command.list_commands(context):
        found = command.get_command(context, name)
        if found is not None and name not in WAITING | WATCHING | ELSEWHERE:
            yield from subcommands(found, context, *path, name)


def flags(subcommand: tuple[str, ...], context: click.Context) -> list[str]:
    """Return the flags of a command that do not name servers or times."""
    command: click.Command = root
    for word in subcommand:
        assert isinstance(command, click.Group)
        found = command.get_command(context, word)
        assert found is not None
        command = found
    known = [spelling for parameter in command.params for spelling in parameter.opts if spelling[0] == "-"]
    return [flag for flag in known if "endpoints" not in flag and "timeout" not in flag]


@pytest.mark.sample("sessions-0", "etcd-0")
@pytest.mark.parametrize("seed", seeds(4, 400))
def test_random_lines(
    clientctl: CommandLine, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    chosen = random.Random(seed)
    context = click.Context(root, info_name="clientctl", **root.context_settings)
    known = list(subcommands(root, context))
    for _ in range(150):
        subcommand = chosen.choice(known)
        words = [chosen.choice(VALUES) for _ in range(chosen.randrange(4))]
        for _ in range(chosen.randrange(3)):
            value = chosen.choice(("", *(f"={value}" for value in VALUES)))
            words.insert(chosen.randrange(len(words) + 1), chosen.choice(flags(subcommand, context)) + value)
        name = chosen.choice(([], ["etcdctl"]))
        line = [*name, *subcommand, "--timeout=100ms", "--dial-timeout=50ms", *words]
        status, _ = clientctl(*line, stdin=chosen.choice(STDIN))
        assert status in STATUSES, line
