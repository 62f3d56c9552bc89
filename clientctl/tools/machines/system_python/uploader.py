"""Runs on a machine, and finds out whether the uploader of its continuous backup works. Functions may raise
Refused or OSError."""

from __future__ import annotations

import re
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python import journal
from clientctl.tools.machines.system_python.host import read_text
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, Systemd

METRICS_TIMEOUT_S: Final = 5.0
_URL_LINE: Final = r"/\S*|s3://\S*"
"""The backup's URL, which the uploader logs at each start. That line says nothing about its progress."""


class State(TypedDict):
    age_s: float | None
    """How long ago the running uploader last knew the backup to be complete; None if it never has."""
    has_own_interval: bool
    """True if the operator has passed --interval, and so chosen how far the backup may be behind."""
    restarts: int
    has_stopped: bool
    """True if systemd will not start it again."""


def state() -> State:
    systemd = Systemd()
    command_line = _command_line(systemd)
    has_own_interval = "\0--interval" in command_line
    # With a long interval, the first verification comes well before the first changes are stored.
    events = ("complete", "verified") if has_own_interval else ("complete",)
    latest = _latest_timestamp(_metrics(command_line), events)
    return State(
        age_s=time.time() - latest if latest else None,
        has_own_interval=has_own_interval,
        restarts=int(systemd.show(BACKUP_UNIT, "NRestarts") or 0),
        has_stopped=systemd.show(BACKUP_UNIT, "ActiveState") in ("failed", "inactive"),
    )


def status_line(is_failing: bool) -> str:
    """Return how the uploader has failed, or else the last line that it has logged."""
    failure = journal.failure(BACKUP_UNIT, _URL_LINE) if is_failing else ""
    return failure or journal.last_logged_line(BACKUP_UNIT, _URL_LINE)


def _command_line(systemd: Systemd) -> str:
    """Return the uploader's arguments, separated by NUL; empty if it is not running."""
    with suppress(OSError):
        return read_text(Path(f"/proc/{systemd.show(BACKUP_UNIT, 'MainPID')}/cmdline")) or ""
    return ""


def _metrics(command_line: str) -> str:
    """Return the uploader's metrics page; empty if it serves none, is starting, or has just ended."""
    addresses = re.findall(r"--listen-metrics-url[=\0]http://([^\0]+)", command_line)
    if not addresses:
        return ""
    address = addresses[-1]  # the last of repeated flags counts
    try:
        with closing(HTTPConnection(address, timeout=METRICS_TIMEOUT_S)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()
    except (OSError, HTTPException):
        return ""


def _latest_timestamp(metrics: str, events: tuple[str, ...]) -> float:
    """Return the Unix time of the latest of these events, or 0 if none has happened."""
    pattern = rf"^raftd_backup_(?:{'|'.join(events)})_timestamp_seconds (\S+)"
    return max(map(float, re.findall(pattern, metrics, re.MULTILINE)), default=0)
