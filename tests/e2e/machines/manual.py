"""Follows the `console` blocks of the manual on machines."""

import re
import shlex

from tests.support.waiting import block_until

NODES = ("n1", "n2", "n3")
REPORTS = ("systemctl status", "clientctl doctor")
"""These exit with an error while they report a problem."""
HEALTHY = re.compile(r"(\d) of \1 voters are healthy")
"""If a page shows this, the report must have no problem."""
WAITS = (
    "clientctl doctor",
    "clientctl endpoint health",
    "clientctl backup verify",
    "clientctl undelete app/ --prefix --yes --from",
)
"""A reader repeats these until a server that has just started is ready, or the backup has caught up."""


def follow(fleet, steps, nodes=NODES, *, by_sudo=False):
    """Type each step on the machine that its prompt names, and check its output. Returns what the steps have
    printed. With `by_sudo`, root's shell is that of `sudo -s`, which reads no profile."""
    groups = {"nodes": nodes}
    return "".join(
        _type(fleet.machines[name], step, by_sudo)
        for step in steps
        for name in groups.get(step.machine, [step.machine])
    )


def after_sudo(machine, line):
    """Return what the image's user types to run a line as after `sudo -s`."""
    return f"sudo bash -c {shlex.quote(f'NODE={machine.name}; {line}')}"


def _type(machine, step, by_sudo):
    attempts = []
    line = after_sudo(machine, step.command) if by_sudo and step.is_root else step.command

    def goes_as_printed():
        attempts.append(done := machine.attempt(line, as_user=by_sudo or not step.is_root))
        is_report = step.command.startswith(REPORTS) and done.stdout and not HEALTHY.search(step.output)
        return (done.returncode == 0 or is_report or "FAILED" in step.output) and step.accepts(done.stdout)

    def explain():
        return f"{machine.name}# {step.command}\n{attempts[-1].stdout}{attempts[-1].stderr}"

    if step.command.startswith(WAITS):
        block_until(goes_as_printed, explain)
    else:
        assert goes_as_printed(), explain()
    return attempts[-1].stdout
