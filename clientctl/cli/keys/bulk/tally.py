"""Counts what an import has written, even if some replies were lost."""

from collections import Counter
from collections.abc import Sequence

from clientctl.cli.keys.bulk.comparing import Found, State


class Tally:
    """Counts the keys of an import. A key is *in place* once the cluster has the record's value, whether or
    not we had to write it."""

    def __init__(self) -> None:
        self.states: Counter[State] = Counter()
        """The keys that are in place, by the state that they had before."""
        self.in_doubt: dict[bytes, State] = {}
        """The earlier state of each key whose write has an unknown outcome."""
        self.unconfirmed = 0
        """How many keys were in doubt, and later found in place. They count as written by us, although
        another program may have written the same value."""

    def doubt(self, sent: Sequence[Found]) -> None:
        """Note that the reply to a write of these keys was lost."""
        self.in_doubt.update((found.record.key, found.state) for found in sent)

    def count(self, in_place: Sequence[Found]) -> None:
        """Count keys that are now in place."""
        for record, state, _ in in_place:
            state_before_doubt = self.in_doubt.pop(record.key, None)
            if state_before_doubt is not None and state is State.EQUAL:
                self.unconfirmed += 1
                self.states[state_before_doubt] += 1
            else:
                self.states[state] += 1
