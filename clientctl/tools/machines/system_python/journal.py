"""Reads what a service has logged, one run at a time, so that no process is blamed for another's lines."""

from __future__ import annotations

import json
import re
import signal
from contextlib import suppress
from typing import Any, Final, NamedTuple

from clientctl.tools.machines.system_python.host import Refused, run

ENTRIES_MAX: Final = 500
_OWN_RUN, _SYSTEMDS_RUN = "_SYSTEMD_INVOCATION_ID", "INVOCATION_ID"
"""The field that names the run, in an entry of the service, and in one of systemd about the service."""
_FIELDS: Final = ("MESSAGE", _OWN_RUN, _SYSTEMDS_RUN, "EXIT_CODE", "EXIT_STATUS", "UNIT_RESULT")
_PLAIN_RESULTS: Final = ("exit-code", "signal", "core-dump")
"""These add nothing to the exit status or the signal."""
_FAREWELL: Final = re.compile(r'"event": ?"stopped"')
"""A server logs this after the line that says why."""
_FATAL: Final = "Fatal Python error: "
"""Python follows this line with the stack of each thread."""


class Run(NamedTuple):
    """What was logged between one start of a service and the next."""

    lines: list[str]
    """The service's own."""
    end: str
    """How it has failed, such as "exit status 2"; empty if it has not."""


def last_run(unit: str) -> Run:
    """Return the journal's record of a service's most recent run. The result is empty if the journal cannot
    be read."""
    return [Run([], ""), *_runs(unit)][-1]


def last_logged_line(unit: str, ignoring: str = "") -> str:
    """Return the last line of a service's latest run. Lines that match the pattern `ignoring` do not
    count."""
    return _last_line(last_run(unit).lines, ignoring)


def failure(unit: str, ignoring: str = "") -> str:
    """Say how a service has just failed, with the last line of that run; nothing if it has not. systemd may
    have begun the next run already."""
    for failed in (found for found in reversed(_runs(unit)[-2:]) if found.end):
        line = _last_line(failed.lines, ignoring)
        return f"{failed.end}, after logging: {line}" if line else f"{failed.end}, without logging anything"
    return ""


def _runs(unit: str) -> list[Run]:
    by_run: dict[str, list[dict[str, Any]]] = {}
    for entry in _entries(unit):
        if invocation := entry.get(_SYSTEMDS_RUN) or entry.get(_OWN_RUN):
            by_run.setdefault(invocation, []).append(entry)
    return [
        Run([_text_of(entry) for entry in entries if _SYSTEMDS_RUN not in entry], _end_of(entries))
        for entries in by_run.values()
    ]


def _entries(unit: str) -> list[dict[str, Any]]:
    with suppress(Refused, OSError):  # only root may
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


def _end_of(entries: list[dict[str, Any]]) -> str:
    end = next((_exit_in(entry) for entry in entries if "EXIT_CODE" in entry), "")
    result = next((str(entry["UNIT_RESULT"]) for entry in entries if "UNIT_RESULT" in entry), "")
    if not (end and result):
        return end or result
    return end if result in _PLAIN_RESULTS else f"{end} ({result})"


def _exit_in(entry: dict[str, Any]) -> str:
    status = entry.get("EXIT_STATUS", "")
    if entry["EXIT_CODE"] == "exited":
        return f"exit status {status}"
    with suppress(ValueError):
        status = signal.Signals(int(status)).name
    return f"signal {status}"


def _last_line(lines: list[str], ignoring: str) -> str:
    own = [line for line in lines if not (_FAREWELL.search(line) or re.fullmatch(ignoring, line))]
    last = next((line for line in own if line.startswith(_FATAL)), ["", *own][-1])
    with suppress(ValueError, TypeError, KeyError):
        event = json.loads(last)
        return ": ".join(
            str(event[field]) for field in ("event", "reason", "error", "remedy") if field in event
        )
    return last
