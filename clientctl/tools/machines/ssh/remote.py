"""Runs `receiver` and `contents` on a machine, in the Python of its installed release."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from clientctl.tools.machines.raftd_python.receiver import Request
from clientctl.tools.machines.raftd_python.retention import Settings
from clientctl.tools.machines.ssh.connection import REQUEST_TIMEOUT_S, Connection, loader_of
from clientctl.tools.machines.system_python import session
from clientctl.tools.machines.system_python.host import Refused

START_TIMEOUT_S: Final = 15 * 60
"""Longer than systemd waits for a node to start."""
DATABASE_TIMEOUT_S: Final = 12 * 60 * 60
"""For a step that handles the whole database."""
SHARED_MODULES: Final = (
    "encoding/compression",
    *(f"bolt/{name}" for name in ("layout", "reader", "writer", "restore_space")),
)
"""Those that `contents` imports, directly or not. They travel with it, because the machine may have the
previous release."""
SENT: Final = (
    "certificates/revocation_lists",
    *(f"machines/system_python/{name}" for name in ("host", "systemd")),
    *(f"machines/raftd_python/{name}" for name in ("toml_text", "settings_files", "certificate_files")),
    *(f"machines/raftd_python/{name}" for name in ("nginx", "folder", "retention", "receiver")),
)
"""The modules that travel with each request, in the order of their imports."""
_STARTING: Final = (Request.START, Request.RESTART, Request.RECONNECT, Request.JOIN)
PYTHON: Final = "/opt/raftd/venv/bin/python"


class Reply(NamedTuple):
    """What a machine did, its node's state, and its services that run with outdated settings. If there is an
    `error`, only `changes` is known. A preview does nothing: it tells what an installation would make
    `stale`, and has the fields from `lists` on."""

    changes: Sequence[str] = ()
    node: str = ""
    stale: Sequence[str] = ()
    error: str = ""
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


def ask(connection: Connection, action: Request, identity: str, files: Mapping[str, str]) -> Reply:
    """Have a machine carry out a request with its folder's files."""
    # The keys travel on standard input, where other users cannot see them.
    program = f"{loader_of(SENT)}module.serve(*{(str(action), identity, dict(files))!a}, *sys.argv[1:])\n"
    timeout_s = START_TIMEOUT_S if action in _STARTING else REQUEST_TIMEOUT_S
    try:
        done = connection.call(
            session.run_program, timeout_s=timeout_s, argv=[PYTHON, "-I", "-"], text=program
        )
        return Reply(**json.loads(done["output"].splitlines()[-1]))
    except Refused as refused:
        return Reply(error=str(refused))
    except IndexError, ValueError, TypeError:
        last = ["", *done["errors"].strip().splitlines()][-1]
        return Reply(
            error=f"its installation of raftd does not work: {last}; run `clientctl deliver --upgrade`"
        )


def call_installed(machine: Connection, function: Callable[..., object], *arguments: object) -> Any:
    """Call a function of `contents` in the Python of a machine's installed release. Raises Refused."""
    program = loader_of(SHARED_MODULES, "raftd.shared") + loader_of(["machines/raftd_python/contents"])
    program += f"import json\nprint(json.dumps(module.{function.__name__}(*{arguments!a})))\n"
    done = machine.call(
        session.run_program, timeout_s=DATABASE_TIMEOUT_S, argv=[PYTHON, "-I", "-"], text=program
    )
    try:
        return json.loads(done["output"])
    except ValueError:
        said = ["it was killed", *done["errors"].strip().splitlines()][-1]
        raise Refused(f"processing {arguments[0]} failed: {said}") from None
