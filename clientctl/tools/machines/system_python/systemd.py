"""Controls a machine's services, and remembers which of them run with outdated settings.

This module is sent to machines with other releases, and to their system's Python, so it must run on Python
3.9, and import only what is sent too.
"""

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from clientctl.tools.machines.system_python.host import Refused, read_text, run, write_text

JOURNAL_LINES: Final = 30
_OF_SYSTEMD: Final = re.compile(
    r"\S+\.service: |(Starting|Started|Stopping|Stopped|Finished|Failed to start) |-- "
)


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

    def last_words(self, unit: str) -> str:
        """Return the last line that a service itself has logged, or else systemd's; nothing if the journal
        cannot be read."""
        with suppress(Refused, OSError):  # only root may
            run("journalctl", "--sync")
        try:
            flags = ("--quiet", "--output=cat", f"--lines={JOURNAL_LINES}", f"--unit={unit}")
            lines = run("journalctl", *flags).splitlines()
        except (Refused, OSError):
            return ""
        own = [line for line in lines if not _OF_SYSTEMD.match(line)]
        last = ["", *(own or lines[:-1])][-1]
        with suppress(ValueError, TypeError, KeyError):
            event = json.loads(last)
            return ": ".join(str(event[it]) for it in ("event", "reason", "error", "remedy") if it in event)
        return last

    def mark_stale(self, unit: str) -> None:
        """Record that a running service needs a restart."""
        write_text(self._restarts / unit, self.show(unit, "InvocationID"))

    def is_stale(self, unit: str) -> bool:
        """True if a service is running, and has not been restarted since `mark_stale`."""
        marked = read_text(self._restarts / unit)
        return bool(marked) and self.is_running(unit) and marked == self.show(unit, "InvocationID")
