"""What a delivery or a teardown has done for each machine, and what has failed."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from clientctl.tools.machines.system_python.host import Refused

CLUSTER: Final = "(cluster)"
"""Takes the place of a machine's name in the outcome that concerns all nodes."""


@dataclass
class Outcome:
    """The report on one machine. `summary` is what to say if it has neither changes nor failures."""

    changes: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    summary: str = "no problem found"


class Outcomes:
    """Collects the reports, and knows which machines get no further requests."""

    def __init__(self, names: Iterable[str]) -> None:
        self.by_name = defaultdict(Outcome, {name: Outcome() for name in names})
        self.dropped: set[str] = set()

    def note(self, name: str, *changes: str) -> None:
        known = self.by_name[name].changes
        known += [change for change in changes if change not in known]

    def fail(self, name: str, reason: str) -> None:
        """Report a failure after which the machine still gets requests."""
        if reason not in self.by_name[name].failures:
            self.by_name[name].failures.append(reason)

    def drop(self, name: str, reason: str) -> None:
        self.fail(name, reason)
        self.dropped.add(name)

    @contextmanager
    def catching(self, name: str) -> Iterator[None]:
        """If the block raises Refused, report the failure and drop the machine."""
        try:
            yield
        except Refused as refused:
            self.drop(name, str(refused))
