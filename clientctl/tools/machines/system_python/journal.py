"""Reads what a service has logged, one run at a time, so that no process is blamed for another's lines."""

from __future__ import annotations

import json
import re
import signal
from contextlib import suppress
from typing import Any, Final, NamedTuple

from clientctl.tools.machines.system_python.host import Refused, run

ENTRIES_MAX: Final = 500
_RUN_IN_SERVICE_ENTRY: Final = "_SYSTEMD_INVOCATION_ID"
"""The field that identifies the run in an entry that the service has logged."""
_RUN_IN_SYSTEMD_ENTRY: Final = "INVOCATION_ID"
"""The field that identifies the run in an entry that systemd has logged about the service."""
_FIELDS: Final = (
    "MESSAGE",
    _RUN_IN_SERVICE_ENTRY,
    _RUN_IN_SYSTEMD_ENTRY,
    "EXIT_CODE",
    "EXIT_STATUS",
    "UNIT_RESULT",
)
_REDUNDANT_RESULTS: Final = ("exit-code", "signal", "core-dump")
"""The values of UNIT_RESULT that add nothing to the exit status or the signal."""
_STOPPED_LINE: Final = re.compile(r'"event": ?"stopped"')
"""A server's last line, which is useless here: the line before it says why the server stops."""
_FATAL: Final = "Fatal Python error: "
"""Python follows this line with the stack of each thread."""


class Run(NamedTuple):
    """What was logged between one start of a service and the next."""

    lines: list[str]
    """The lines that the service has logged, without systemd's lines about it."""
    failure: str
    """How the run has failed, such as "exit status 2"; empty if it has not."""


def last_run(unit: str) -> Run:
    """Return the journal's record of a service's most recent run. The result is empty if the journal cannot
    be read."""
    runs = _runs(unit)
    return runs[-1] if runs else Run([], "")


def last_logged_line(unit: str, ignoring: str = "") -> str:
    """Return the last line of a service's latest run. Lines that match the pattern `ignoring` do not
    count."""
    return _last_line(last_run(unit).lines, ignoring)


def failure(unit: str, ignoring: str = "") -> str:
    """Say how a service has just failed, with the last line of that run. Return "" if it has not failed."""
    # Look at two runs, because systemd may have begun the next one already.
    failed_runs = [found for found in _runs(unit)[-2:] if found.failure]
    if not failed_runs:
        return ""
    lines, how = failed_runs[-1]
    line = _last_line(lines, ignoring)
    return f"{how}, after logging: {line}" if line else f"{how}, without logging anything"


def _runs(unit: str) -> list[Run]:
    by_run: dict[str, list[dict[str, Any]]] = {}
    for entry in _entries(unit):
        if invocation := entry.get(_RUN_IN_SYSTEMD_ENTRY) or entry.get(_RUN_IN_SERVICE_ENTRY):
            by_run.setdefault(invocation, []).append(entry)
    return [
        Run(
            [_text_of(entry) for entry in entries if _RUN_IN_SYSTEMD_ENTRY not in entry], _failure_of(entries)
        )
        for entries in by_run.values()
    ]


def _entries(unit: str) -> list[dict[str, Any]]:
    with suppress(Refused, OSError):  # only root may sync the journal
        run("journalctl", "--sync")
    flags = ("--quiet", "--all", "--output=json", f"--output-fields={','.join(_FIELDS)}")
    try:
        output = run("journalctl", *flags, f"--lines={ENTRIES_MAX}", f"--unit={unit}")
    except (Refused, OSError):
        return []
    return [json.loads(line) for line in output.split("\n") if line]


def _text_of(entry: dict[str, Any]) -> str:
    """Return the message of a journal entry. The journal gives a message with control characters as a list of
    bytes."""
    message = entry.get("MESSAGE") or ""
    return message if isinstance(message, str) else bytes(message).decode(errors="replace")


def _failure_of(entries: list[dict[str, Any]]) -> str:
    end = next((_exit_in(entry) for entry in entries if "EXIT_CODE" in entry), "")
    result = next((str(entry["UNIT_RESULT"]) for entry in entries if "UNIT_RESULT" in entry), "")
    if not (end and result):
        return end or result
    return end if result in _REDUNDANT_RESULTS else f"{end} ({result})"


def _exit_in(entry: dict[str, Any]) -> str:
    status = entry.get("EXIT_STATUS", "")
    if entry["EXIT_CODE"] == "exited":
        return f"exit status {status}"
    with suppress(ValueError):
        status = signal.Signals(int(status)).name
    return f"signal {status}"


def _last_line(lines: list[str], ignoring: str) -> str:
    """Return the line that best explains how a run has ended: a fatal error of Python, or else the last line.
    A JSON line is reduced to its message."""
    own = [line for line in lines if not (_STOPPED_LINE.search(line) or re.fullmatch(ignoring, line))]
    last = next((line for line in own if line.startswith(_FATAL)), own[-1] if own else "")
    with suppress(ValueError, TypeError, KeyError):
        event = json.loads(last)
        return ": ".join(
            str(event[field]) for field in ("event", "reason", "error", "remedy") if field in event
        )
    return last
