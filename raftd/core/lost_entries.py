"""Detects members that have lost acknowledged entries, by tracking how far each member's log is known to
reach.

Raft assumes that a disk keeps what was acknowledged. A disk restored from an older copy, such as a machine
image, does not. The leader knows which acknowledgements it has counted, and broadcasts them so that later
leaders know too.

These positions are kept only in memory, so they are lost if all members stop.
"""

from collections.abc import Iterable

from raftd.core.messages import LogEnds


class KnownLogs:
    """For each member, the last committed entry that it is known to have on disk. These only move forward."""

    __slots__ = ("_ends",)

    def __init__(self) -> None:
        self._ends: dict[int, tuple[int, int]] = {}
        """(term, index) pairs, which compare as logs do (§5.4.1)."""

    def note(self, node_id: int, index: int, term: int) -> bool:
        """Record that a member has a committed entry. Return True if its log was not known to reach that
        far."""
        end = term, index
        has_advanced = end > self._ends.get(node_id, (0, 0))
        if has_advanced:
            self._ends[node_id] = end
        return has_advanced

    def retain_only(self, members: Iterable[int]) -> None:
        """Forget all but these members."""
        self._ends = {node_id: self._ends[node_id] for node_id in members if node_id in self._ends}

    def reached_beyond(self, node_id: int, last_log_index: int, last_log_term: int) -> bool:
        """True if the member's log was known to reach beyond this position."""
        return (last_log_term, last_log_index) < self._ends.get(node_id, (0, 0))

    def index_of(self, node_id: int) -> int:
        """Return the index that the member's log is known to reach; 0 if unknown."""
        _, index = self._ends.get(node_id, (0, 0))
        return index

    def message(self, term: int) -> LogEnds | None:
        """Return the `LogEnds` message for the leader of this term, or None if nothing is known."""
        ends = tuple((node_id, index, end_term) for node_id, (end_term, index) in self._ends.items())
        return LogEnds(term, ends) if ends else None
