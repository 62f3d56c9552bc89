"""Runs on a machine: finds out whether its backup works. Functions may raise Refused or OSError."""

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
_URL: Final = r"/\S*|s3://\S*"
"""Each start logs it."""


class State(TypedDict):
    age_s: float | None
    """How long ago the running uploader last knew the backup to be complete; None if it never has."""
    has_own_interval: bool
    """Whether the operator has chosen how far the backup may be behind."""
    restarts: int
    has_stopped: bool
    """True if systemd will not start it again."""


def state() -> State:
    systemd, command, metrics = Systemd(""), "", ""
    with suppress(OSError, HTTPException):  # it is starting, or has just ended
        command = read_text(Path(f"/proc/{systemd.show(BACKUP_UNIT, 'MainPID')}/cmdline")) or ""
        for address in re.findall(r"--listen-metrics-url[=\0]http://([^\0]+)", command)[-1:]:
            with closing(HTTPConnection(address, timeout=METRICS_TIMEOUT_S)) as connection:
                connection.request("GET", "/metrics")
                metrics = connection.getresponse().read().decode()
    has_own_interval = "\0--interval" in command
    # With a long interval, the first verification comes well before the first changes are stored.
    events = "complete|verified" if has_own_interval else "complete"
    times = re.findall(rf"^raftd_backup_(?:{events})_timestamp_seconds (\S+)", metrics, re.MULTILINE)
    latest = max(map(float, times), default=0)
    return State(
        age_s=time.time() - latest if latest else None,
        has_own_interval=has_own_interval,
        restarts=int(systemd.show(BACKUP_UNIT, "NRestarts") or 0),
        has_stopped=systemd.show(BACKUP_UNIT, "ActiveState") in ("failed", "inactive"),
    )


def last_words(is_failing: bool) -> str:
    """Say how the uploader has failed, or else what it is doing."""
    failure = journal.failure(BACKUP_UNIT, _URL) if is_failing else ""
    return failure or journal.last_words(BACKUP_UNIT, _URL)
