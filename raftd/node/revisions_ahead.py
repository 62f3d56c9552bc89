"""Remembers which revisions a member has passed on from the leader before it has applied them itself.

A serializable read must not go back behind what its connection has seen. Other connections are not held to
that, so that their reads need neither the leader nor a quorum.
"""

from typing import Final

from raftd.node.apply_progress import ApplyProgress

CONNECTIONS_MAX: Final = 10_000
"""Beyond this many, the connection that has been quiet longest is forgotten."""


class RevisionsAhead:
    def __init__(self, tables: ApplyProgress) -> None:
        self.revision = 0
        self.compacted_revision = -1
        """The highest of each that the leader has reported."""
        self._tables = tables
        self._shown: dict[str, int] = {}

    @property
    def is_ahead(self) -> bool:
        return self.revision > self._tables.applied_revision

    def on_reported(self, revision: int, compacted_revision: int = -1) -> None:
        """Record the state from which the leader has answered."""
        if not self.is_ahead:
            self._shown.clear()
        self.revision = max(self.revision, revision)
        self.compacted_revision = max(self.compacted_revision, compacted_revision)

    def on_shown(self, peer: str, revision: int) -> None:
        """Record that the connection from `peer` is being sent this revision."""
        if revision > self._tables.applied_revision:
            self.on_reported(revision)
            self._shown[peer] = max(revision, self._shown.pop(peer, 0))
            if len(self._shown) > CONNECTIONS_MAX:
                del self._shown[next(iter(self._shown))]

    def min_revision_for(self, peer: str) -> int:
        """Return the revision that this connection's serializable reads must see, or 0 for any."""
        return self._shown.get(peer, 0) if self.is_ahead else 0
