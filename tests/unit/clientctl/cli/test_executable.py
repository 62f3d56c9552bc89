"""What only the real program does: it imports lazily, and exits without Python's teardown."""

import os
import subprocess
import sys

import pytest

from clientctl.cli.commands import COMMANDS
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S

VALUE = bytes(range(256)) * 4096
"""More than a pipe holds."""
EVERY_NAME = """
import click
from clientctl.cli.root import root
def walk(command):
    context = click.Context(command)
    command.get_help(context)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        walk(command.get_command(context, name))
def run(arguments):
    walk(root)
    while left := {it for name, it in sys.modules.items() if name.startswith(("clientctl", "raftd"))} - done:
        done.update(left)
        for module in left:
            for name in list(vars(module)):
                getattr(module, name)
    return 0
done, main.run = set(), run
"""


@pytest.fixture(scope="module")
def endpoint():
    with Cluster() as cluster:
        cluster.client().put("large", VALUE)
        yield cluster.endpoint


def executable(*arguments, before="", **options):
    """`before` is code that runs first."""
    program = f"import sys\nfrom clientctl import main\n{before}\nmain.main()"
    argv = [sys.executable, "-c", program, f"--timeout={BOUND_S}", f"--dial-timeout={BOUND_S}", *arguments]
    return subprocess.run(argv, capture_output=True, timeout=BOUND_S, check=False, **options)


def test_output_that_had_to_wait_for_its_reader_arrives_whole(endpoint, tmp_path):
    flags = (f"--endpoints={endpoint}", "get", "large", "--print-value-only")
    done = executable(*flags, env=os.environ | {"TMPDIR": str(tmp_path)})
    assert (done.returncode, done.stdout, list(tmp_path.iterdir())) == (0, VALUE + b"\n", [])


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    "before",
    [
        "import atexit; atexit.register(print, 'finished')",
        "import threading as t; t.Thread(target=lambda: (t.main_thread().join(), print('finished'))).start()",
        "main.run = lambda _: print('finished') or 0",
    ],
    ids=["atexit", "thread", "buffer"],
)
def test_the_exit_cuts_nothing_short(before):
    done = executable("--version", before=before)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, b"finished")


def test_with_trio_only_the_keyword_makes_an_import_lazy(endpoint):
    report = "import atexit; atexit.register(lambda: print(sys.get_lazy_imports(), *sys.modules))"
    mode, *loaded = executable(f"--endpoints={endpoint}", "history", "none", before=report).stdout.split()
    assert (mode, b"trio" in loaded) == (b"normal", True)
    assert {b"cryptography", b"clientctl.cli.over_ssh"}.isdisjoint(loaded)


def test_the_help_loads_no_command():
    done = executable("--help", before="import atexit; atexit.register(lambda: print(*sys.modules))")
    *shown, loaded = done.stdout.decode().splitlines()
    assert [name for name in COMMANDS if f"  {name} " not in "".join(shown)] == ["migrate"]
    assert {f"clientctl.cli.{entry.module}" for entry in COMMANDS.values()}.isdisjoint(loaded.split())


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("module", ["msgspec", "click", "google"])
def test_a_missing_module_gets_one_line(endpoint, module):
    done = executable(f"--endpoints={endpoint}", "put", "k", "v", before=f"sys.modules[{module!r}] = None")
    (line,) = done.stderr.decode().splitlines()
    assert (done.returncode, line.startswith(f"Error: the module {module}")) == (4, True), line


@pytest.mark.slow
def test_every_name_that_a_command_imports_lazily_can_be_loaded():
    done = executable(before=EVERY_NAME)
    assert (done.returncode, done.stderr) == (0, b"")
