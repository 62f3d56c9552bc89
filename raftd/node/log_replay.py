"""Keeps a restart from undoing what a node has shown to its clients.

A node restarts from its last flush, and replays nothing until it hears from a leader. So the calls that show
its state wait for the replay. Without a quorum, the node serves the older state, unless that state may lack a
change of users or roles. To keep that case rare, such changes are flushed at once.
"""

from collections.abc import Sequence

import trio

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.payload_codec import changes_policy


class LogReplay:
    """Tracks whether the log has been replayed since the start. `entries` are the log's unapplied entries at
    startup. `is_pending` is True, and `done` is not set, until the last of their commands is applied or
    overwritten."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._last = self._last_policy_change = (0, 0)
        """The term and index of the last entry with commands, and of the last one that changes users or
        roles."""
        for entry in entries:
            if entry.kind is EntryKind.COMMANDS:
                self._last = entry.term, entry.index
                if changes_policy(entry.payload):
                    self._last_policy_change = self._last
        self.is_pending = self._last != (0, 0)
        self.lacks_policy = self._last_policy_change != (0, 0)
        """True while a change of users or roles is among the pending entries."""
        self.done, self.policy_done = trio.Event(), trio.Event()

    def on_applied(self, entry: Entry) -> None:
        self.lacks_policy = self.lacks_policy and not _settles(entry, *self._last_policy_change)
        if _settles(entry, *self._last):
            self.is_pending = self.lacks_policy = False
            self.done.set()
        if not self.lacks_policy:
            self.policy_done.set()


def _settles(applied: Entry, term: int, index: int) -> bool:
    """True if, once `applied` is applied, the entry at `index` of `term` has been applied or overwritten."""
    # Terms never decrease along a log. So if an entry of a later term is applied at a lower index, the entry
    # (index, term) has been overwritten.
    return applied.index >= index or applied.term > term
