"""How far the log of each member is known to go, so that one which has lost entries is noticed.

Raft relies on it that a disk keeps what was acknowledged. An older copy of a disk, such as a machine's image,
does not. The leader knows on whose disks it has counted, and tells all members, so that this knowledge
outlasts it."""

from collections.abc import Iterable

from raftd.core.messages import LogEnds


class KnownLogs:
    """For each member a committed entry that its disk has. Invariant: that entry only moves forward."""

    __slots__ = ("_ends",)

    def __init__(self) -> None:
        self._ends: dict[int, tuple[int, int]] = {}
        """Term and index, which compare as the ends of logs do (§5.4.1)."""

    def note(self, node_id: int, index: int, term: int) -> bool:
        """Note that a member has a committed entry. Return True if that is news."""
        end = term, index
        is_news = end > self._ends.get(node_id, (0, 0))
        if is_news:
            self._ends[node_id] = end
        return is_news

    def forget_others(self, members: Iterable[int]) -> None:
        """Forget all but these members."""
        self._ends = {node_id: self._ends[node_id] for node_id in members if node_id in self._ends}

    def go_beyond(self, node_id: int, last_log_index: int, last_log_term: int) -> bool:
        """True if the log of a member was known to go further than this position."""
        return (last_log_term, last_log_index) < self._ends.get(node_id, (0, 0))

    def index_of(self, node_id: int) -> int:
        """Return how far the log of a member is known to go; 0 if nobody has told."""
        _, index = self._ends.get(node_id, (0, 0))
        return index

    def message(self, term: int) -> LogEnds | None:
        """Return what the leader of this term tells about all logs, or None if it knows nothing."""
        ends = tuple((node_id, index, end_term) for node_id, (end_term, index) in self._ends.items())
        return LogEnds(term, ends) if ends else None
