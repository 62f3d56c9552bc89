"""Keeps a restart from undoing a change of users or roles.

A node restarts from its last flush, and replays nothing until it hears from a leader. Its policy may then be
older than one that it has enforced. So such changes are flushed at once, and a node whose log has one beyond
its tables admits nobody until it knows whether that was committed.
"""

from collections.abc import Sequence

import trio

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import changes_policy


class PolicyReplay:
    """`entries` are those that were not applied at the start. `is_pending` is True, and `done` is not set,
    until their last change of the policy is applied or overwritten."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        changes = [
            entry for entry in entries if entry.kind is EntryKind.COMMANDS and changes_policy(entry.payload)
        ]
        last = changes[-1] if changes else None
        self._index, self._term = (0, 0) if last is None else (last.index, last.term)
        self.is_pending = last is not None
        self.done = trio.Event()

    def on_applied(self, entry: Entry) -> None:
        # Terms never decrease along a log, so an earlier entry of a later term has replaced the change.
        if self.is_pending and (entry.index >= self._index or entry.term > self._term):
            self.is_pending = False
            self.done.set()
