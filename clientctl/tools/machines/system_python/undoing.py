"""Runs on a machine: notices that restarted services have exited, and puts back the settings that they had.

Functions may raise Refused or OSError.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from clientctl.tools.machines.system_python import journal
from clientctl.tools.machines.system_python.host import read_text, write_text
from clientctl.tools.machines.system_python.releases import release_of_process
from clientctl.tools.machines.system_python.session import root
from clientctl.tools.machines.system_python.systemd import Systemd


def exits(invocations: dict[str, str]) -> dict[str, str]:
    """Return the cause for each of these invocations that has ended, even if systemd has started another."""
    systemd = Systemd(root())
    return {
        unit: journal.failure(unit) or "it was stopped"
        for unit, invocation in invocations.items()
        if not systemd.still_runs(unit, invocation)
    }


def running_releases() -> dict[str, str]:
    """Return the release of each running service, by unit."""
    systemd = Systemd(root())
    return {unit: release_of_process(systemd.show(unit, "MainPID")) for unit in systemd.services("active")}


def stop(units: list[str]) -> None:
    Systemd(root()).control("stop", *units)


def keep_settings(systemd: Systemd, unit: str, paths: Iterable[Path]) -> None:
    """Save a copy of a running service's settings files before they change. If the service has not restarted
    since an earlier copy was saved, the earlier copy is kept."""
    invocation = systemd.invocation(unit)
    files = _kept_settings(systemd, unit, invocation) if systemd.is_stale(unit) else {}
    for path in paths:
        if (text := read_text(path)) is not None:
            files.setdefault(str(path), text)
    record = json.dumps({"invocation": invocation, "files": files})
    write_text(_record_of(systemd, unit), record, 0o600)  # backup.env may have credentials


def restore_settings(invocations: dict[str, str], exited: list[str]) -> list[str]:
    """Put back the files that these invocations started with, for the services that have `exited` or still
    wait for their restart. Returns the files' names."""
    systemd = Systemd(root())
    names = []
    for unit, invocation in invocations.items():
        if (unit in exited or systemd.is_stale(unit)) and (
            files := _kept_settings(systemd, unit, invocation)
        ):
            for path, text in files.items():
                write_text(Path(path), text, mode=None)
                names.append(Path(path).name)
            systemd.mark_fresh(unit)
            _record_of(systemd, unit).unlink()
    if names:
        systemd.control("daemon-reload")  # a restored file may be a systemd drop-in
    return list(dict.fromkeys(names))


def _kept_settings(systemd: Systemd, unit: str, invocation: str) -> dict[str, str]:
    record = json.loads(read_text(_record_of(systemd, unit)) or "{}")
    return dict(record["files"]) if record.get("invocation") == invocation else {}


def _record_of(systemd: Systemd, unit: str) -> Path:
    return systemd.records / f"{unit}.former.json"
