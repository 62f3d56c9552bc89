"""What a delivery or a teardown is going to do, as a value."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from clientctl.tools.machines.plan.outcomes import CLUSTER, Outcomes


class Step(NamedTuple):
    phase: Enum
    name: str
    """The name of a machine, or `CLUSTER`."""
    text: str
    is_final: bool = False
    """True if the step needs confirmation, because it cannot be undone, widens access, or goes to an older
    release."""
    units: Sequence[str] = ()
    """The services that it restarts or reloads."""


@dataclass(frozen=True)
class Plan:
    """A plan with a `refusal` has no steps."""

    steps: Sequence[Step] = ()
    """In the order of their phases."""
    problems: Sequence[tuple[str, str]] = ()
    """The failures that are known beforehand, each with the name of its machine."""
    excluded: frozenset[str] = frozenset()
    """The machines that are left alone because of their problems. `CLUSTER` stands for the members."""
    refusal: str = ""
    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()
    """What else changes, each in the form "Subject: change"."""

    def names_in(self, phase: Enum) -> list[str]:
        return list(dict.fromkeys(step.name for step in self.steps if step.phase is phase))

    def begin(self, names: Sequence[str]) -> Outcomes:
        """Return the outcomes of these machines before any step."""
        outcomes = Outcomes(names)
        for name, text in self.problems:
            outcomes.fail(name, text)
        if self.refusal:
            outcomes.fail(CLUSTER, self.refusal)
        outcomes.dropped |= self.excluded
        return outcomes
