"""Registers that calls overwrite, such as a user's password, and the values that they can have had."""

import math
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass


@dataclass(eq=False, slots=True)
class Change:
    """One attempt to set a fact. Unless it is acknowledged, it may take effect at any later time."""

    value: object
    begun: float
    ended: float = math.inf


class Facts:
    """A fact is None until it is changed."""

    def __init__(self) -> None:
        self.changes: defaultdict[Hashable, list[Change]] = defaultdict(
            lambda: [Change(None, -math.inf, -math.inf)]
        )

    def possible(self, fact: Hashable, begun: float, ended: float) -> list[object]:
        """Return the values that a fact can have had between two times, the newest last."""
        changes = self.changes[fact]
        overwritten_until = max((it.begun for it in changes if it.ended < begun), default=-math.inf)
        return [it.value for it in changes if it.begun <= ended and it.ended >= overwritten_until]

    def settle(self) -> None:
        """Make the last value of each fact its initial one."""
        for changes in self.changes.values():
            changes[:] = [Change(changes[-1].value, -math.inf, -math.inf)]

    def roll_back(self, begun: float, ended: float, now: float) -> None:
        """Give each fact a value that it had between two times, as restoring a backup does."""
        for fact, changes in self.changes.items():
            changes += [Change(value, now, now) for value in self.possible(fact, begun, ended)]
