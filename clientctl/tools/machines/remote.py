"""Runs `receiver` on a machine, over SSH."""

import json
import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from importlib import resources
from typing import Final, NamedTuple

SSH: Final = "ssh -o BatchMode=yes -o ConnectTimeout=15 -o ServerAliveInterval=15"
"""The variable RAFTD_SSH replaces it."""
REQUEST_TIMEOUT_S: Final = 2 * 60
START_TIMEOUT_S: Final = 15 * 60
"""Longer than systemd waits for a node to start."""
SENT: Final = (
    "certificates/revocation_lists",
    *(
        "machines/toml_text",
        "machines/settings_files",
        "machines/host",
        "machines/systemd",
        "machines/receiver",
    ),
)
"""The modules that travel with each request, in the order of their imports."""
_PYTHON: Final = "/opt/raftd/venv/bin/python"
_COMMAND_NOT_FOUND: Final = 127
_PROGRAM: Final = """
import sys, types
for name, source in {modules!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.serve(*{request!a}, *sys.argv[1:])
"""


class Reply(NamedTuple):
    """What a machine did, its node's state, and its services that run with outdated settings. If there is an
    `error`, only `changes` is known, and `lists`: its revocation lists with entries that the folder lacks."""

    changes: Sequence[str] = ()
    node: str = ""
    stale: Sequence[str] = ()
    error: str = ""
    lists: Sequence[str] = ()


def ask(destination: str, action: str, identity: str, files: Mapping[str, str]) -> Reply:
    """Have the machine at an SSH destination carry out an action of `Receiver` with its folder's files."""
    tools = resources.files("clientctl.tools")
    modules = [
        (f"clientctl.tools.{path.replace('/', '.')}", tools.joinpath(f"{path}.py").read_text("utf-8"))
        for path in SENT
    ]
    # The keys travel on standard input, where other users cannot see them.
    program = _PROGRAM.format(modules=modules, request=(action, identity, dict(files)))
    timeout_s = START_TIMEOUT_S if action in ("start", "restart", "reconnect", "join") else REQUEST_TIMEOUT_S
    try:
        argv = [*shlex.split(os.environ.get("RAFTD_SSH") or SSH), "--", destination, f"{_PYTHON} -I -"]
        done = subprocess.run(
            argv, input=program.encode(), capture_output=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired:
        return Reply(error=f"{destination} did not answer within {timeout_s} s")
    except (OSError, ValueError) as error:
        return Reply(error=f"cannot run ssh: {error}")
    try:
        # A login script may have printed something first.
        return Reply(**json.loads(done.stdout.splitlines()[-1]))
    except (IndexError, ValueError, TypeError):
        return Reply(error=_reason(destination, done.returncode, done.stderr.decode(errors="replace")))


def _reason(destination: str, status: int, errors: str) -> str:
    if status == _COMMAND_NOT_FOUND:
        return f"raftd is not installed at {destination}; install its package there, or run deploy/install.sh"
    if errors.startswith("tar:") or "\ntar:" in errors:
        return f"{destination} accepts only renewals with this SSH key; use one that is not restricted"
    lines = errors.strip().splitlines()
    return lines[-1].strip() if lines else f"{destination} did not answer; ssh exited with status {status}"
