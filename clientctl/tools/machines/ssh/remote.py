"""Runs `receiver` and `contents` on a machine, in the Python of its installed release."""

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


class Reply(NamedTuple):
    """What a machine did, its node's state, and its services that run with outdated settings. If there is an
    `error`, only `changes` and `started` are known. A preview does nothing: it tells what an installation
    would make `stale`, and has the fields from `lists` on."""

    changes: Sequence[str] = ()
    node: str = ""
    stale: Sequence[str] = ()
    error: str = ""
    started: Mapping[str, str] = {}
    """As in `Receiver`."""
    lists: Sequence[str] = ()
    """Its revocation lists with entries that the folder lacks."""
    files: Sequence[str] = ()
    """The names of the files that would change."""
    stopped: Sequence[str] = ()
    """The folder's services that are not running, or not enabled."""
    surplus: Sequence[str] = ()
    """The services that the folder no longer has."""
    retention: Mapping[str, Settings] = {}
    """The result of `retention_in` for its services as they are."""
    coming_retention: Mapping[str, Settings] = {}
    """The same after the installation, which keeps the edits that were made there."""


class _NoResult(Refused):
    """The machine's Python has ended without a result. The text is the last line of its errors."""


def ask(
    connection: Connection,
    action: Request,
    identity: str,
    files: Mapping[str, str],
    outdated: Mapping[str, str] = frozendict(),
) -> Reply:
    """Have a machine carry out a request with its folder's files. `outdated` is as in `Receiver`."""
    timeout_s = START_TIMEOUT_S if action in _STARTING else REQUEST_TIMEOUT_S
    try:
        return Reply(
            **_call(connection, serve, (str(action), identity, dict(files), dict(outdated)), timeout_s)
        )
    except _NoResult as last:
        return Reply(
            error=f"its installation of raftd does not work: {last}; run `clientctl deliver --upgrade`"
        )
    except Refused as refused:
        return Reply(error=str(refused))


def call_installed(machine: Connection, function: Callable[..., object], *arguments: object) -> Any:
    """Call a function of `contents` in the Python of a machine's installed release. Raises Refused."""
    try:
        return _call(machine, function, arguments, DATABASE_TIMEOUT_S)
    except _NoResult as last:
        raise Refused(f"processing {arguments[0]} failed: {last}") from None


def _call(
    machine: Connection, function: Callable[..., object], arguments: tuple[object, ...], timeout_s: float
) -> Any:
    # The arguments may contain keys, so they travel on standard input, where other users cannot see them.
    module, name = function.__module__, function.__name__
    program = f"{loader_of(module)}import json\nfrom {module} import {name}\n"
    program += f"print(json.dumps({name}(*{arguments!a})))\n"
    done = machine.call(session.run_program, timeout_s=timeout_s, argv=[PYTHON, "-I", "-"], text=program)
    try:
        return json.loads(done["output"].splitlines()[-1])
    except IndexError, ValueError:
        raise _NoResult(["it was killed", *done["errors"].strip().splitlines()][-1]) from None
