"""What a delivery has done for each machine, and what has failed."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from clientctl.tools.machines.system_python.host import Refused

CLUSTER: Final = "(cluster)"
"""Takes the place of a machine's name in the outcome that concerns all nodes."""


@dataclass
class Outcome:
    """A machine with an `error` gets no further requests. `problems` are failures too, but do not end its
    delivery."""

    changes: list[str] = field(default_factory=list)
    error: str = ""
    node: str = ""
    """The state of its node, or `EMPTY` without one; nothing until its folder has been delivered."""
    stale: list[str] = field(default_factory=list)
    lists: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def failures(self) -> list[str]:
        return [*self.problems, *([self.error] if self.error else [])]

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Record a refusal within the block as the error."""
        try:
            yield
        except Refused as refused:
            self.error = str(refused)
