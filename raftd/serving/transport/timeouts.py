"""Times out calls that have no task, and therefore no cancel scope."""

import math
from collections.abc import Callable
from typing import Final

import trio

from raftd.shared.errors import Status
from raftd.shared.limits import POLL_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import spawn_supervised
from raftd.shared.transport.call import Call


class Timeouts:
    """One per Trio run; `get` returns it. Hardly any call times out, so setting and clearing a timeout only
    change a dictionary. One task searches that dictionary when the earliest timeout is due."""

    _current: Final[trio.lowlevel.RunVar[Timeouts | None]] = trio.lowlevel.RunVar("Timeouts", None)

    def __init__(self) -> None:
        self._calls: dict[Call, tuple[float, Callable[[], Status]]] = {}
        self._due_at = math.inf
        self._sleeping = trio.CancelScope()

    @classmethod
    def get(cls) -> Timeouts:
        timeouts = cls._current.get()
        if timeouts is None:
            timeouts = cls()
            cls._current.set(timeouts)
            spawn_supervised(timeouts._run)
        return timeouts

    def set(self, call: Call, deadline: float, status: Callable[[], Status]) -> None:
        """End a call with `status()` at `deadline`, or up to `POLL_S` later. This replaces the call's earlier
        timeout. The caller must `clear` it when the call ends."""
        self._calls[call] = deadline, status
        if deadline < self._due_at:
            self._due_at = self._sleeping.deadline = deadline

    def clear(self, call: Call) -> None:
        self._calls.pop(call, None)

    async def _run(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._due_at) as self._sleeping:
                await trio.sleep_forever()
            now = current_time()
            for call in [call for call, (deadline, _) in self._calls.items() if deadline <= now]:
                if (timeout := self._calls.pop(call, None)) is not None:
                    _, status = timeout
                    try:
                        call.end(status())
                    except Exception as error:
                        call.fail(error)
            earliest = min([deadline for deadline, _ in self._calls.values()], default=math.inf)
            self._due_at = max(earliest, now + POLL_S)
