"""The commands that wait in their sessions for a place in the next message."""

import math
from abc import ABC, abstractmethod


class CommandQueue(ABC):
    """The commands of one session that have no sequence numbers yet. `raftd.shared.session.session.Session`
    implements this."""

    @abstractmethod
    def fill(self, now: float) -> bool:
        """Pass on to `Pipeline.take` all commands that fit. Return True if some remain."""

    @abstractmethod
    def expire(self, now: float) -> float:
        """Fail the commands whose deadlines have passed, and return the nearest other deadline."""

    @abstractmethod
    def end_all(self, code: int, text: str, body: bytes = b"") -> None:
        """Fail all commands as not done."""


class CommandQueues:
    """The queues of one pipeline that have commands."""

    def __init__(self) -> None:
        self.count = self.size_bytes = 0
        """The commands in all queues, and the size of their requests."""
        self.gathered = 0
        """The commands that have arrived for the next message."""
        self.deadline = math.inf
        """No queued command has an earlier deadline than this."""
        self.gathering: dict[CommandQueue, None] = {}
        """The queues that have gathered commands for the next message."""
        self.blocked: dict[CommandQueue, None] = {}
        """The queues whose commands wait for a registration or for capacity."""

    def on_added(self, queue: CommandQueue, count: int, size: int, deadline: float) -> None:
        self.gathering[queue] = None
        self.gathered += count
        self.count += count
        self.size_bytes += size
        if deadline < self.deadline:
            self.deadline = deadline

    def on_removed(self, count: int, size: int) -> None:
        self.count -= count
        self.size_bytes -= size

    def take_gathering(self) -> dict[CommandQueue, None]:
        queues, self.gathering, self.gathered = self.gathering, {}, 0
        return queues

    def take_blocked(self) -> dict[CommandQueue, None]:
        queues, self.blocked = self.blocked, {}
        return queues

    def expire(self, now: float) -> None:
        """Fail the commands whose deadlines have passed."""
        if now >= self.deadline:
            self.deadline = math.inf
            nearest = min([math.inf, *[queue.expire(now) for queue in self.blocked | self.gathering]])
            self.deadline = min(self.deadline, nearest)  # the callbacks may have added commands

    def end_all(self, code: int, text: str, body: bytes = b"") -> None:
        for queue in self.blocked | self.gathering:
            queue.end_all(code, text, body)
