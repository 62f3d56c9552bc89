"""Keeps the uploader's mark in the storage, from which a restore learns which timelines are being written.

A *mark* is an empty object whose name says which timeline an uploader writes, and up to which revision. Its
*turn* is a counter across all marks: the highest turn belongs to the uploader that wrote last. To *retire* a
mark is to replace it by one that says that its uploader has stopped.
"""

import secrets
import threading
from dataclasses import replace

from clientctl.tools.backup import config
from clientctl.tools.backup.objects import Mark, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.volume import Volume

_NONCE_BYTES = 4


class MarkWriter:
    """Writes, renews and retires this uploader's mark. All methods block, may raise StorageError, and may be
    called from several threads."""

    def __init__(self, repository: Repository, volume: Volume | None = None) -> None:
        self._volume = volume
        self._repository = repository
        self._lock = threading.Lock()
        self._mark: Mark | None = None
        self.members = ""
        """The value for `Mark.members`, from the next renewal on."""
        self._has_left = False
        self._revision = 0
        """The newest revision that was confirmed on the mark's timeline."""
        self._first_seen_s: dict[Mark, float] = {}
        """The live marks of other uploaders, and when each was first seen. A renewal replaces a mark with a
        new one."""

    def confirm(self, timeline: TimelineId, origin: int, revision: int) -> int:
        """Record that the timeline has reached `revision`, and make sure that the storage has this uploader's
        mark on the timeline. Return the revision that the mark has, or will have after its next renewal."""
        with self._lock:
            if self._has_left:  # the thread of a cancelled call may run after `leave`
                return revision
            old = self._mark
            if old and (old.timeline, old.origin) != (timeline, origin):
                self._retire(old, self._revision)
            elif old and self._repository.storage.exists(old.name):
                self._revision = max(self._revision, revision)
                return self._revision
            self._mark = None
            marks, self._revision = self._repository.marks(), revision
            self._write(Mark(timeline, origin, _next_turn(marks), revision, ""), marks)
            return revision

    def renew(self, has_written: bool, monotonic_s: float) -> None:
        """Show that the uploader is alive, and retire the marks of dead ones. If the uploader `has_written`
        since the last call, its mark also takes the next turn, which makes its timeline the one that was
        written last."""
        with self._lock:
            if not (old := self._mark):
                return
            # If this renewal fails, the storage may be failing for the other uploaders too. Their timeouts
            # are then restarted, so that they are not taken for dead.
            first_seen_s, self._first_seen_s = self._first_seen_s, {}
            marks = self._repository.marks()
            if old in marks:
                turn = _next_turn(marks) if has_written else old.turn
                self._write(replace(old, turn=turn, revision=self._revision), marks)
            others = [mark for mark in marks if mark.is_live and mark != old]
            self._first_seen_s = {mark: first_seen_s.get(mark, monotonic_s) for mark in others}
            for mark, since_s in self._first_seen_s.items():
                if monotonic_s - since_s > config.LIVE_S:
                    self._retire(mark, mark.revision)

    def others_on(self, timeline: TimelineId) -> set[Mark]:
        """Return the live marks of other uploaders on a timeline."""
        with self._lock:
            if self._has_left or (self._volume and self._volume.is_alone()):  # other marks are stale
                return set()
            live = {mark for mark in self._repository.marks() if mark.is_live and mark.timeline == timeline}
            return live - {self._mark}

    def leave(self) -> None:
        """Record that the uploader has stopped permanently."""
        with self._lock:
            old, self._mark = self._mark, None
            self._has_left = True
            if self._volume:
                self._volume.leave()
            if old:
                self._retire(old, self._revision)

    def _write(self, mark: Mark, marks: list[Mark]) -> None:
        """Store a new mark, and delete the `marks` that it supersedes."""
        old = self._mark
        mark = replace(mark, nonce=secrets.token_hex(_NONCE_BYTES) + self.members)
        self._repository.put_mark(mark)
        self._mark = mark
        if self._volume:
            self._volume.join()
        for other in marks:
            has_stopped = other.timeline == mark.timeline and not other.is_live
            if other == old or (has_stopped and other.revision <= mark.revision):
                self._repository.storage.delete(other.name)

    def _retire(self, mark: Mark, revision: int) -> None:
        # If the mark is missing, the objects up to its revision may be missing too, so the mark is not
        # rewritten.
        if self._repository.storage.exists(mark.name):
            self._repository.put_mark(replace(mark, is_live=False, revision=revision))
            self._repository.storage.delete(mark.name)


def _next_turn(marks: list[Mark]) -> int:
    return 1 + max((mark.turn for mark in marks), default=0)
