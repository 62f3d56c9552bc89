"""Calls functions of the package `raftd_python` on a machine, in the Python of its installed release."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from clientctl.tools.machines.raftd_python.receiver import Request, serve
from clientctl.tools.machines.raftd_python.retention import Settings
from clientctl.tools.machines.ssh.connection import REQUEST_TIMEOUT_S, Connection
from clientctl.tools.machines.ssh.modules import loader_of
from clientctl.tools.machines.system_python import session
from clientctl.tools.machines.system_python.host import Refused

START_TIMEOUT_S: Final = 15 * 60
"""Longer than systemd waits for a node to start."""
DATABASE_TIMEOUT_S: Final = 12 * 60 * 60
"""For a step that handles the whole database."""
_STARTING: Final = (Request.START, Request.RESTART, Request.RECONNECT, Request.JOIN)
PYTHON: Final = "/opt/raftd/venv/bin/python"
_PROGRAM: Final = """{loader}
import json
from {module} import {name}

arguments = {arguments}
print(json.dumps({name}(*arguments)))
"""


class Reply(NamedTuple):
    """A machine's answer to a `Request`. If there is an `error`, only `changes` and `started` are known."""

    changes: Sequence[str] = ()
    """What the machine did, in words."""
    node: str = ""
    """The state of the machine's node."""
    stale: Sequence[str] = ()
    """The services that run with outdated settings or, after a preview, that an installation would leave
    so."""
    error: str = ""
    started: Mapping[str, str] = {}
    """As in `Receiver`."""

    # Only a preview, which changes nothing, sets the remaining fields.
    lists: Sequence[str] = ()
    """The machine's revocation lists with entries that the folder lacks."""
    files: Sequence[str] = ()
    """The names of the files that would change."""
    stopped: Sequence[str] = ()
    """The folder's services that are not running, or not enabled."""
    surplus: Sequence[str] = ()
    """The services that the folder no longer has."""
    retention: Mapping[str, Settings] = {}
    """The result of `retention_in` for the machine's services as they are."""
    coming_retention: Mapping[str, Settings] = {}
    """The same after the installation, which keeps the edits that were made on the machine."""


class _NoResult(Refused):
    """The machine's Python has ended without a result. The text is the last line of its standard error."""


def ask(
    connection: Connection,
    action: Request,
    identity: str,
    files: Mapping[str, str],
    outdated: Mapping[str, str] = frozendict(),
) -> Reply:
    """Have a machine carry out a request with its folder's files. `outdated` is as in `Receiver`."""
    timeout_s = START_TIMEOUT_S if action in _STARTING else REQUEST_TIMEOUT_S
    arguments = (str(action), identity, dict(files), dict(outdated))
    try:
        return Reply(**_call(connection, serve, arguments, timeout_s))
    except _NoResult as failure:
        return Reply(
            error=f"its installation of raftd does not work: {failure}; run `clientctl deliver --upgrade`"
        )
    except Refused as refused:
        return Reply(error=str(refused))


def call_installed(machine: Connection, function: Callable[..., object], *arguments: object) -> Any:
    """Call a function of `contents` in the Python of a machine's installed release. Raises Refused."""
    try:
        return _call(machine, function, arguments, DATABASE_TIMEOUT_S)
    except _NoResult as failure:
        raise Refused(f"processing {arguments[0]} failed: {failure}") from None


def _call(
    machine: Connection, function: Callable[..., object], arguments: tuple[object, ...], timeout_s: float
) -> Any:
    """Call a function on the machine, and return its result. Raises Refused."""
    # The arguments may contain keys, so they travel on standard input, where other users cannot see them.
    program = _program_that_calls(function, arguments)
    process = machine.call(session.run_program, timeout_s=timeout_s, argv=[PYTHON, "-I", "-"], text=program)
    try:
        return json.loads(process["output"].splitlines()[-1])
    except IndexError, ValueError:
        error_lines = process["errors"].strip().splitlines()
        raise _NoResult(error_lines[-1] if error_lines else "it was killed") from None


def _program_that_calls(function: Callable[..., object], arguments: tuple[object, ...]) -> str:
    """Return the source of a program that prints the function's result as JSON, on its last line. The program
    includes this checkout's copy of the function's module. The arguments must be Python literals."""
    module, name = function.__module__, function.__name__
    return _PROGRAM.format(loader=loader_of(module), module=module, name=name, arguments=ascii(arguments))
