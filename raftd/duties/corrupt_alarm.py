"""Persists what is known about a member's data, and so whether it has etcd's alarm CORRUPT."""

import threading
from typing import Final

from raftd.shared.pb.peer_pb2 import AGREES, DIFFERS, UNDECIDED, Verdict
from raftd.store import Store
from raftd.store.files.directory import CORRUPT_FILE, sync_data, sync_directory

_MARKS: Final = {
    (DIFFERS, False): "differs",
    (UNDECIDED, False): "undecided",
    (DIFFERS, True): "behind",
    (UNDECIDED, True): "ahead",
}
"""The content of the mark, by `verdict` and `has_diverged`."""


class CorruptAlarm:
    """The alarm of one member. It outlasts restarts, until there is another verdict, or other data."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._mark = store.directory / CORRUPT_FILE
        self.verdict: Verdict.ValueType = AGREES
        self.has_diverged = False
        """True if the verdict follows from a log entry that did not fit the tables. No majority overrules
        that: most members may have diverged in the same way."""
        if self._mark.exists():
            text = self._mark.read_text("ascii", "replace").strip()
            states = {mark: state for state, mark in _MARKS.items()}
            self.verdict, self.has_diverged = states.get(text, (UNDECIDED, False))

    @property
    def is_raised(self) -> bool:
        return self.verdict != AGREES

    def judge(self, verdict: Verdict.ValueType, *, has_diverged: bool = False) -> None:
        """Record a verdict durably. Blocks."""
        with self._lock, self._store.storage_errors:
            if verdict == AGREES:
                self._mark.unlink(missing_ok=True)
            elif self.has_diverged:
                return
            else:
                with self._mark.open("w") as mark:
                    print(_MARKS[verdict, has_diverged], file=mark, flush=True)
                    sync_data(mark.fileno())
            sync_directory(self._mark.parent)
            self.verdict, self.has_diverged = verdict, has_diverged
