"""Reconstructs the timeline of a leader change from the daemons' JSON logs and a probe's writes.

All times are seconds since the epoch, on the clock of the one machine that runs everything.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.trials.probe import Write
from raftd.shared import log_events

MILESTONES = ("detected", "elected", "first_commit", "table_updated", "first_success")
"""The milestones, in their usual order."""


@dataclass(frozen=True, slots=True)
class Event:
    """One log line: its time, its process, and its fields."""

    at: float
    process: str
    fields: Mapping[str, Any]

    @property
    def name(self) -> str:
        return str(self.fields.get("event", ""))


class LogFollower:
    """Tails a process's log, starting at its current end."""

    def __init__(self, process: str, path: Path) -> None:
        self._process, self._path = process, path
        self._position = path.stat().st_size if path.exists() else 0
        self.events: list[Event] = []

    def read(self) -> None:
        """Read the new events, leaving an incomplete last line for the next call."""
        with self._path.open("rb") as file:
            file.seek(self._position)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._position += len(whole) + len(newline)
        for line in whole.splitlines():
            if (event := parse(self._process, line)) is not None:
                self.events.append(event)


def parse(process: str, line: bytes) -> Event | None:
    """Parse a log line. Returns None if it is not a JSON event, such as a traceback or another program's
    output."""
    try:
        fields = json.loads(line)
        moment = datetime.fromisoformat(fields["timestamp"]).timestamp()
    except ValueError, KeyError, TypeError:
        return None
    return Event(moment, process, fields)


@dataclass(frozen=True, slots=True)
class Change:
    """A leader change. `tables` holds the time at which each proxy's table named the new leader. None marks a
    step that was not observed."""

    leader: str
    term: int
    detected: float | None
    elected: float
    tables: Mapping[str, float]

    @property
    def table_lag_s(self) -> float | None:
        """The time from the election until the last proxy knew the new leader."""
        return max(self.tables.values()) - self.elected if self.tables else None


def change_after(events: Iterable[Event], fault: float, old_leader: str, old_term: int) -> Change | None:
    """Return the leader change that followed the fault, or None if there is none yet.

    If it took several elections, the last one counts.
    """
    ordered = sorted((event for event in events if event.at >= fault), key=lambda event: event.at)
    elected: Event | None = None
    for event in ordered:
        leads = event.name == log_events.ROLE_CHANGED and event.fields.get("role") == "leader"
        if leads and int(event.fields["term"]) > old_term:
            elected = event
    if elected is None:
        return None
    term = int(elected.fields["term"])
    detected = next((event.at for event in ordered if _detects_failure(event, old_leader)), None)
    tables: dict[str, float] = {}
    for event in ordered:
        names_leader = event.name == log_events.LEADER_CHANGED and "address" in event.fields
        if names_leader and event.fields.get("term") == term:
            tables.setdefault(event.process, event.at)
    return Change(elected.process, term, detected, elected.at, tables)


def _detects_failure(event: Event, old_leader: str) -> bool:
    """True if the event shows a node other than the old leader starting to replace it."""
    return (
        event.process != old_leader
        and event.name == log_events.ROLE_CHANGED
        and event.fields.get("role") in ("pre-candidate", "candidate", "leader")
    )


def first_success_after(writes: Iterable[Write], moment: float) -> float | None:
    """Return the time of the first acknowledgement at or after `moment`."""
    return min(
        (write.ended for write in writes if write.acknowledged and write.ended >= moment), default=None
    )


def longest_gap(writes: Sequence[Write], since: float) -> tuple[float, float] | None:
    """Return the start and end of the longest gap between acknowledgements that ends at or after `since`."""
    moments = sorted(write.ended for write in writes if write.acknowledged)
    gaps = [(begin, end) for begin, end in pairwise(moments) if end >= since]
    return max(gaps, key=lambda gap: gap[1] - gap[0], default=None)
