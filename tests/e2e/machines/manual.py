"""Follows the `console` blocks of the manual on machines."""

import re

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


def follow(fleet, steps, nodes=NODES):
    """Type each step on the machine that its prompt names, and check its output. Returns what the steps have
    printed."""
    groups = {"nodes": nodes}
    return "".join(
        _type(fleet.machines[name], step)
        for step in steps
        for name in groups.get(step.machine, [step.machine])
    )


def _type(machine, step):
    attempts = []

    def goes_as_printed():
        attempts.append(done := machine.attempt(step.command, as_user=not step.is_root))
        is_report = step.command.startswith(REPORTS) and done.stdout and not HEALTHY.search(step.output)
        return (done.returncode == 0 or is_report or "FAILED" in step.output) and step.accepts(done.stdout)

    def explain():
        return f"{machine.name}# {step.command}\n{attempts[-1].stdout}{attempts[-1].stderr}"

    if step.command.startswith(WAITS):
        block_until(goes_as_printed, explain)
    else:
        assert goes_as_printed(), explain()
    return attempts[-1].stdout
