"""Controls a machine's services, and remembers which of them run with outdated settings."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from clientctl.tools.machines.system_python.host import Refused, read_text, run, write_text

BACKUP_UNIT: Final = "raftd-backup"
NGINX_UNIT: Final = "raftd-nginx"
RECORDS: Final = "/run/raftd-delivery"
"""For each unit whose settings have changed, this directory has the unit's invocation id at that time, and
its former settings."""


class Systemd:
    """Runs systemctl. If there is no systemd, or if the files are below a `root` directory as in tests, the
    methods change nothing and report that no service is running.

    Methods may raise Refused or OSError.
    """

    def __init__(self, root: str = "") -> None:
        self.is_present = not root and os.path.isdir("/run/systemd/system")
        self.records = Path(root + RECORDS)

    def control(self, *arguments: str) -> str:
        """Run systemctl, and return its output."""
        return run("systemctl", "--quiet", *arguments) if self.is_present else ""

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.control("show", "--value", f"--property={name}", unit)

    def is_running(self, unit: str) -> bool:
        return self.show(unit, "ActiveState") == "active"

    def invocation(self, unit: str) -> str:
        """Return an id that each start of the service changes."""
        return self.show(unit, "InvocationID")

    def still_runs(self, unit: str, invocation: str) -> bool:
        return bool(invocation) and self.is_running(unit) and invocation == self.invocation(unit)

    def is_starting(self, unit: str) -> bool:
        """True also between the attempts of a service that keeps failing."""
        return self.show(unit, "ActiveState") == "activating"

    def is_enabled(self, unit: str) -> bool:
        return self.show(unit, "UnitFileState") == "enabled"

    def services(self, state: str) -> list[str]:
        """Return raftd's services that are in this state: nodes, proxies, their NGINX and the backup."""
        patterns = (f"{name}.service" for name in ("raftd@*", "proxyd", "proxyd@*", NGINX_UNIT, BACKUP_UNIT))
        lines = self.control("list-units", "--plain", "--no-legend", f"--state={state}", *patterns)
        return re.findall(r"^\W*(\S+)\.service ", lines, re.MULTILINE)

    def mark_stale(self, unit: str) -> None:
        """Record that a running service needs a restart."""
        write_text(self.records / unit, self.invocation(unit))

    def mark_fresh(self, unit: str) -> None:
        (self.records / unit).unlink(missing_ok=True)

    def reload(self, unit: str) -> None:
        """Have a service read its settings again, after which it is not stale."""
        self.control("reload", unit)
        self.mark_fresh(unit)

    def raise_file_limit(self, unit: str) -> None:
        """Give a running service its unit's limit of open files, which it would only get by a restart."""
        with suppress(Refused, OSError):  # in a container, root may not
            if (process := self.show(unit, "MainPID")) not in ("", "0"):
                run("prlimit", f"--pid={process}", f"--nofile={self.show(unit, 'LimitNOFILE')}")

    def is_stale(self, unit: str) -> bool:
        """True if a service is running, and has not been restarted since `mark_stale`."""
        return self.still_runs(unit, read_text(self.records / unit) or "")
