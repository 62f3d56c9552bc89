"""Controls a machine's services, and remembers which of them run with outdated settings.

`remote` sends this module to machines with other releases, so it imports only what it sends too.
"""

import os
from pathlib import Path

from clientctl.tools.machines.host import read_text, run, write_text


class Systemd:
    """Below a `root` other than "", or without systemd, it changes nothing and no service is running.

    Methods may raise Refused or OSError.
    """

    def __init__(self, root: str) -> None:
        self.is_present = not root and os.path.isdir("/run/systemd/system")
        self._restarts = Path(f"{root}/run/raftd-delivery")
        """For each unit whose settings have changed, the id of its invocation at that time."""

    def control(self, *arguments: str) -> str:
        """Run systemctl, and return its output."""
        return run("systemctl", "--quiet", *arguments) if self.is_present else ""

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.control("show", "--value", f"--property={name}", unit)

    def is_running(self, unit: str) -> bool:
        return self.show(unit, "ActiveState") == "active"

    def mark_stale(self, unit: str) -> None:
        """Record that a running service needs a restart."""
        write_text(self._restarts / unit, self.show(unit, "InvocationID"))

    def is_stale(self, unit: str) -> bool:
        """True if a service is running, and has not been restarted since `mark_stale`."""
        marked = read_text(self._restarts / unit)
        return bool(marked) and self.is_running(unit) and marked == self.show(unit, "InvocationID")
