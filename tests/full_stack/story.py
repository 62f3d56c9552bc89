"""The record of a history: the steps of its script, with all other events as comments between them."""

import logging
import re
import traceback
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NoReturn

import structlog

from tests.full_stack.addresses import STAGING, UNRELATED, name_of
from tests.full_stack.system.world import World

PADDING = "%"
"""Large values are filled up with it."""
TOLD_EVENTS = ("restarting from the snapshot", "the membership has changed", "leases expired")
"""Of the servers' logs."""


def _short(text: str) -> str:
    return re.sub(f"{PADDING}+", PADDING, text)


class Problem(NamedTuple):
    kind: str
    """Stays the same while a script is shrunk."""
    text: str


@dataclass
class Report:
    lines: list[str] = field(default_factory=list)
    problem: Problem | None = None
    """The first one."""
    counts: Counter[str] = field(default_factory=Counter)
    digest: int = 0
    """Of all traffic."""

    def __str__(self) -> str:
        verdict = f"FAILED: {': '.join(self.problem)}" if self.problem else "passed"
        ending = [f"digest of the traffic {self.digest:08x}", *verdict.splitlines()]
        return "\n".join([*self.lines, *(f"# {line}" for line in ending)])


class Story:
    def __init__(self, world: World, heading: list[str], *, with_log: bool) -> None:
        self.report = Report(heading)
        self.began = 0.0
        self.leaders: list[str] = []
        self.expected_errors: tuple[str, ...] = ("the disk is not responding",)
        """The beginnings of errors in the servers' logs that faults explain."""
        self._world = world
        self._with_log = with_log
        structlog.configure(processors=[self._logged])
        logging.getLogger("clientctl").disabled = True  # clients drop their schedules during a claim

    @property
    def now(self) -> float:
        return self._world.now - self.began

    def tell(self, text: str) -> None:
        """Add a comment, if the story has begun."""
        if self.began or self._with_log:
            self.report.lines.append(f"        # {self.now:.3f} {_short(text)}")

    def count(self, what: str, times: int = 1) -> None:
        self.report.counts[what] += times

    def fail(self, kind: str, cause: str | BaseException) -> None:
        text = cause if isinstance(cause, str) else "".join(traceback.format_exception(cause))
        self.report.problem = self.report.problem or Problem(kind, _short(text))

    def _logged(self, _logger: object, level: str, fields: dict[str, Any]) -> NoReturn:
        """Handle a line of a server's log. An error counts as a problem, even if the server recovers."""
        name, event = name_of(self._world.running.host), fields.pop("event")
        if level in ("error", "critical") and not event.startswith(self.expected_errors):
            self.fail(event, fields.get("exc_info") or fields.get("exception") or f"{name}: {fields}")
        elif event == "role changed" and fields["role"] == "leader" and name not in (STAGING, UNRELATED):
            self.count("elections")
            self.leaders.append(name)
            self.tell(f"{name} leads in term {fields['term']}")
        elif event in TOLD_EVENTS:
            self.count(event)
            self.tell(f"{name}: {event} {fields.get('action', '')}".strip())
        elif self._with_log:
            self.tell(f"{name}: {event} {fields}")
        raise structlog.DropEvent
