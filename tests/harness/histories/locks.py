"""A lock has one holder at a time, and an election one leader."""

from collections.abc import Iterator
from itertools import combinations

from tests.harness.histories.records import History


def lock_problems(history: History) -> Iterator[str]:
    """A hold counts only until cluster time jumps, which ends its lease without the client's knowledge."""
    holds = [
        hold._replace(ended=min(hold.ended, history.next_jump(hold.requested_at))) for hold in history.holds
    ]
    for one, other in combinations(holds, 2):
        if one.name == other.name and max(one.begun, other.begun) < min(one.ended, other.ended):
            yield f"a lock has two holders: {one}, {other}"
