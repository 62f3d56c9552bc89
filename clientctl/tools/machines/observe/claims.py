"""Locks the machines for one run, and checks which cluster they belong to."""

import getpass
import os
import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine, canonical
from clientctl.tools.machines.ssh.connection import REQUEST_TIMEOUT_S
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import claim
from clientctl.tools.machines.system_python.claim import Claim
from clientctl.tools.machines.system_python.host import Refused


def signature(directory: Path) -> str:
    """Say who runs this, in which directory, and when."""
    user = str(os.getuid())
    with suppress(KeyError, OSError):  # a container's user may have no name
        user = getpass.getuser()
    text = f"{user}@{socket.gethostname()}:{directory.resolve()} at {datetime.now(UTC):%F %T} UTC"
    return text.encode(errors="replace").decode()


def lock(
    machines: Sequence[Machine],
    logins: Logins,
    directory: Path,
    wait_s: float,
    progress: Callable[[str], None],
) -> None:
    """Keep other runs off the machines until `logins` closes. Raises InvalidSetup if another run still holds
    a lock after `wait_s`."""
    holder = f"the run {secrets.token_hex(3)} of {signature(directory)}"
    # All runs take the locks in one order, so that no two wait for each other.
    for machine in sorted(
        (machine for machine in machines if machine.ssh), key=lambda machine: canonical(machine.hosts[0])
    ):
        try:
            other_holder = logins.to(machine).call(
                claim.lock,
                timeout_s=wait_s + REQUEST_TIMEOUT_S,
                progress=progress,
                holder=holder,
                wait_s=wait_s,
            )
        except Refused as refused:
            logins.give_up(machine, str(refused))
            continue
        if other_holder:
            raise InvalidSetup(
                f"nothing was changed, because {machine.name} is locked by {other_holder}; try again when "
                "it has finished; if its computer has been offline for several minutes, kill that process"
            )


def read(machines: Sequence[Machine], logins: Logins) -> tuple[dict[str, Claim], dict[str, str]]:
    """Ask the machines that have SSH. Return their claims, and the error of each machine that could not be
    asked, both by name."""

    def ask(machine: Machine) -> Claim | str:
        try:
            machine_claim: Claim = logins.to(machine).call(claim.read, name=machine.name)
        except Refused as refused:
            return str(refused)
        return machine_claim

    asked = {machine.name: machine for machine in machines if machine.ssh}
    answers = dict(zip(asked, logins.each(ask, asked.values()), strict=True))
    return (
        {name: answer for name, answer in answers.items() if not isinstance(answer, str)},
        {name: answer for name, answer in answers.items() if isinstance(answer, str)},
    )
