"""etcd's CORRUPT alarm: persists the verdict on whether this member's data is correct."""

import threading
from typing import Final

from raftd.shared.existence import file_exists
from raftd.shared.pb.peer_pb2 import AGREES, DIFFERS, UNDECIDED, Verdict
from raftd.store import Store
from raftd.store.files.directory import CORRUPT_FILE, sync_data, sync_directory

_MARKS: Final = {
    (DIFFERS, False): "differs",
    (UNDECIDED, False): "undecided",
    (DIFFERS, True): "behind",
    (UNDECIDED, True): "ahead",
}
"""The contents of the marker file, by `verdict` and `has_diverged`."""


class CorruptAlarm:
    """One member's CORRUPT alarm. It survives restarts, until a new verdict arrives or the data is
    replaced."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._marker_file = store.files / CORRUPT_FILE
        self.verdict: Verdict.ValueType = AGREES
        self.has_diverged = False
        """True if the verdict came from a log entry that was inconsistent with the tables. A majority cannot
        overrule that, because most members may have diverged in the same way."""
        if file_exists(self._marker_file):
            text = self._marker_file.read_text("ascii", "replace").strip()
            states = {mark: state for state, mark in _MARKS.items()}
            self.verdict, self.has_diverged = states.get(text, (UNDECIDED, False))

    @property
    def is_raised(self) -> bool:
        return self.verdict != AGREES

    def judge(self, verdict: Verdict.ValueType, *, has_diverged: bool = False) -> None:
        """Record a verdict durably. Blocks."""
        with self._lock, self._store.storage_errors:
            if verdict == AGREES:
                self._marker_file.unlink(missing_ok=True)
            elif self.has_diverged:
                return  # keep the stronger verdict: only AGREES replaces a divergence
            else:
                with self._marker_file.open("w") as mark:
                    print(_MARKS[verdict, has_diverged], file=mark, flush=True)
                    sync_data(mark.fileno())
            sync_directory(self._marker_file.parent)
            self.verdict, self.has_diverged = verdict, has_diverged
