"""Programs that use the client library, and scripts that call the commands, continue working.

`surface.json` lists the public names of all releases, with each signature that a name has had, and the flags
of every command. Something new needs no entry there; something that is gone fails here. The data
directories of the same releases are in `tests/integration/node/lifecycle/test_releases.py`.
"""

import importlib
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from enum import EnumType
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from bench.main import main as bench
from clientctl.cli.application import root as clientctl
from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import Answered, Configuration, load, without_effect

SURFACE = json.loads(Path(__file__).with_name("surface.json").read_text())
# Their classes are generated: only the names count, and messages take any field as a keyword.
GENERATED = "proto."
# A private function of grpcio, which some versions of protoc import into their stubs.
NOT_OURS = ".first_version_is_lower"
DAEMONS: dict[str, type[Configuration]] = {"raftd": NodeConfiguration, "proxyd": ProxyConfiguration}
COMMANDS = {"clientctl": clientctl, "bench": bench}
RETIRED = {"raftd": {"--client-stream-port", "--peer-stream-port"}, "proxyd": {"--stream-port"}}


def find(name: str) -> Any:
    """The thing that a full name such as `clientctl.client.Client.put` names. Raises AttributeError."""
    package, module, *attributes = name.split(".")
    thing: Any = importlib.import_module(f"{package}.{module}")
    for attribute in attributes:
        # `name` and `value` of an enumeration can be read only from its members.
        is_of_member = isinstance(thing, EnumType) and attribute in ("name", "value")
        thing = getattr(next(iter(thing)) if is_of_member else thing, attribute)
    return thing


def broken_calls(name: str, before: list[str], function: Callable[..., object]) -> Iterator[str]:
    """Return the calls of a function that no longer work. A parameter with a default is written `name=`."""
    now = inspect.signature(function).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in now.values())
    known = {parameter.rstrip("=") for parameter in before}
    for parameter in known - now.keys() if not takes_any else ():
        yield f"{name} takes no {parameter}"
    for parameter in now.values():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        was_optional = parameter.name not in before
        if parameter.default is parameter.empty and was_optional and not is_variadic:
            yield f"{name} needs {parameter.name}"


def broken_names(names: dict[str, list[list[str]]]) -> Iterator[str]:
    for name, signatures in names.items():
        if name.endswith(NOT_OURS):
            continue
        try:
            thing = find(name)
        except AttributeError:
            yield f"{name} is gone"
            continue
        if not isinstance(thing, EnumType) and not name.startswith(GENERATED):  # else Python's own signature
            for parameters in signatures:
                yield from broken_calls(name, parameters, thing)


def test_public_names_stay() -> None:
    names = SURFACE["names"]
    assert len(names) > 100
    assert not list(broken_names(names))


def test_removals_are_found() -> None:
    """The check itself: a name, a parameter and a default that are missing are each reported."""
    names = {
        "clientctl.client.Gone": [],
        "clientctl.client.Client.gone": [["self"]],
        "clientctl.errors.NotDone": [["code", "text"], ["code", "text", "gone"]],
        "clientctl.requests.put_request": [["value="]],
        "clientctl.requests.to_bytes": [["data"]],
    }
    assert list(broken_names(names)) == [
        "clientctl.client.Gone is gone",
        "clientctl.client.Client.gone is gone",
        "clientctl.errors.NotDone takes no gone",
        "clientctl.requests.put_request needs key",
    ]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("bench.results.statistics", "bench.statistics"),
        ("bench.results.tables", "bench.tables"),
        ("bench.results.progress", "bench.generator.progress"),
        ("bench.results.usage", "bench.clusters.usage"),
        ("proto.errors", "raftd.shared.errors"),
        ("proto.bolt.writer", "raftd.shared.bolt.writer"),
        ("clientctl.certificates", "clientctl.tools.certificates.issuing"),
        ("clientctl.backup.errors", "clientctl.tools.backup.errors"),
        ("clientctl.backup.health", "clientctl.tools.backup.uploader.status"),
        ("clientctl.tools.backup.uploader.space", "clientctl.tools.backup.uploader.limit_enforcement"),
        ("clientctl.tools.machines.host", "clientctl.tools.machines.system_python.host"),
        ("clientctl.tools.machines.planning", "clientctl.tools.machines.plan.planning"),
        ("clientctl.machines.checks", "clientctl.tools.machines.observe.preflight"),
        ("clientctl.machines.ssh.session", "clientctl.tools.machines.system_python.session"),
        ("clientctl.recipes.job_index", "clientctl.recipes.queue.index"),
        ("clientctl.arguments.spool", "clientctl.files.spool"),
        ("raftd.shared.scratch_map", "raftd.shared.bolt.scratch_map"),
        ("bench.trials.comparison", "bench.comparison"),
        ("clientctl.members", "clientctl.tools.members"),
    ],
)
def test_old_import_paths_name_the_same_modules(old, new):
    assert importlib.import_module(old) is importlib.import_module(new)


@pytest.mark.slow
def test_units_and_scripts_of_earlier_releases_find_their_modules(tmp_path):
    (tmp_path / "backup.env").write_text("BACKUP_URL=s3://bucket\n")
    for arguments, expected in (
        (["-m", "clientctl.backup.service_check", str(tmp_path / "backup.env")], "s3://bucket\n"),
        (["-m", "clientctl.machines.receiver", str(tmp_path)], ""),
        (["-c", "from clientctl.machines.receiver import drops_revocations"], ""),
    ):
        assert subprocess.check_output([sys.executable, *arguments], text=True) == expected


def test_units_and_scripts_name_no_module_that_a_rollback_would_lack():
    deploy = Path(__file__).parents[3] / "deploy"
    files = [*deploy.rglob("*.sh"), *deploy.glob("*.service")]
    files = [file for file in files if file.parent.name != "ec2"]  # these come with their own wheel
    # install.sh supplies this one to an older wheel.
    supplied = "clientctl.tools.machines.raftd_python.certificate_files"
    assert not [file for file in files if "clientctl.tools" in file.read_text().replace(supplied, "")]


def help_of(command: str) -> str:
    program, *subcommands = command.split()
    if program in DAEMONS:
        with pytest.raises(Answered) as answer:
            load(DAEMONS[program], program, "1", "About.", ["--help"], {})
        return str(answer.value)
    if subcommands[:1] == ["etcdctl"]:  # The entry point takes this word off before it parses the rest.
        subcommands = subcommands[1:]
    return CliRunner().invoke(COMMANDS[program], [*subcommands, "--help"], catch_exceptions=False).output


@pytest.mark.parametrize("command", SURFACE["flags"])
def test_flags_stay(command: str) -> None:
    shown = set(re.findall(r"(?<![\w-])--?[a-z][\w-]*", help_of(command)))
    had = set(SURFACE["flags"][command])
    assert had - shown == RETIRED.get(command, set())


@pytest.mark.parametrize(("program", "flag"), [(it, flag) for it in RETIRED for flag in sorted(RETIRED[it])])
def test_a_retired_flag_is_accepted_with_a_warning(program: str, flag: str) -> None:
    loaded = load(DAEMONS[program], program, "1", "", [flag, "7000"], {"PROXYD_ENDPOINTS": "127.0.0.1:1"})
    assert list(without_effect(loaded)) == [flag.removeprefix("--")]
