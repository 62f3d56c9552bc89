"""Named semaphores. They use the queue of a lock, in which the oldest `limit` keys are the holders."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, NamedTuple

import trio

from clientctl.arguments.durations import Duration
from clientctl.handles.decorators import AsyncGuard
from clientctl.leases import Lease
from clientctl.lock import NOT_ACQUIRED, NOT_THE_CALLERS, BaseMutex, Held, Lock, Mutex
from clientctl.recipes.callers import Caller
from raftd.shared.etcd.lock_recipe import quoted

__all__ = ["Semaphore"]


def checked_limit(limit: int) -> int:
    """Return a semaphore's limit. Raises TypeError or ValueError."""
    if not isinstance(limit, int):
        raise TypeError(f"limit must be a whole number, not {type(limit).__name__}")
    if limit < 1:
        raise ValueError(f"limit must be at least 1, not {limit}")
    return limit


class _Holder(NamedTuple):
    caller: Caller
    has_block: bool


class BaseSemaphore[Lease_co, Permit: BaseMutex[Any]](BaseMutex[Lease_co]):
    """What the semaphores of all three clients have in common. Each acquisition takes a permit, which is a
    lock object from `new_permit`. `caller` identifies the current task or thread."""

    def __init__(
        self, name: bytes, limit: int, new_permit: Callable[[], Permit], caller: Callable[[], object]
    ) -> None:
        super().__init__(None, name)
        self.limit = checked_limit(limit)
        self._new_lock = new_permit
        self._runner = caller
        self._holders: dict[Permit, _Holder] = {}
        self._acquiring: dict[Permit, Caller] = {}
        self._is_shared = False
        """True once different callers have used this object at the same time."""
        new_permit()  # a wrong argument raises here, not at the first use

    def __repr__(self) -> str:
        return f"<Semaphore {quoted(self.name)}, {len(self._holders)} of {self.limit} held by this object>"

    def new_permit(self) -> Permit:
        """Return a new permit for a single caller, not yet acquired. It has the same methods as a lock, and
        any task or thread may release it."""
        permit = self._new_lock()
        permit._is_permit, permit._waits.parent = True, self._waits
        return permit

    def _current_lock(self) -> Held[Lease_co] | None:
        permits = self._permits(Caller.of_method(self._runner()))
        return next((permit._current_lock() for permit in permits if permit.locked()), None)

    def _permits(self, caller: Caller) -> list[Permit]:
        """Return the permits that may belong to `caller`, the best match first. If this object has only ever
        had one user at a time, all permits are returned, so any caller may release them for that user."""
        holders = reversed(self._holders.copy().items())
        ranks = {permit: caller.likeness(holder.caller) for permit, holder in holders}
        permits = [permit for permit, rank in ranks.items() if rank or not self._is_shared]
        return sorted(permits, key=ranks.__getitem__, reverse=True)

    @contextmanager
    def _taking(self, caller: Caller, *, has_block: bool) -> Iterator[Permit]:
        """Yield a new permit. If the block acquires the permit, record `caller` as its holder."""
        permit = self.new_permit()
        self._acquiring[permit] = caller
        users = [*self._acquiring.copy().values(), *(held.caller for held in self._holders.copy().values())]
        self._is_shared = self._is_shared or any(user.runner != caller.runner for user in users)
        try:
            yield permit
            if permit.locked():
                self._holders[permit] = _Holder(caller.to_keep(), has_block)
        finally:
            del self._acquiring[permit]

    def _to_release(self, caller: Caller, *, has_block: bool) -> Permit:
        for permit in self._permits(caller):
            holder = self._holders.get(permit)  # another thread may be releasing the same one
            # A forked child holds no permit, but it still leaves its parent's blocks.
            is_match = holder and holder.has_block == has_block and (has_block or permit.locked())
            if is_match and self._holders.pop(permit, None):
                return permit
        raise RuntimeError(NOT_THE_CALLERS if self._is_shared and self._holders else NOT_ACQUIRED)


def _current_task() -> object:
    return trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else None


class Semaphore(BaseSemaphore[Lease, Mutex], AsyncGuard):
    """Returned by `Client.semaphore`. Use it in `async with`, or call `acquire` and `release`. Tasks that
    share it should each call `new_permit`; otherwise it infers from the call stack which permit a call refers
    to."""

    def __init__(self, name: bytes, limit: int, new_permit: Callable[[], Mutex]) -> None:
        super().__init__(name, limit, new_permit, _current_task)

    async def __aenter__(self) -> Lock:
        with self._taking(Caller.of_method(self._runner()), has_block=True) as permit:
            return await permit.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._to_release(Caller.of_method(self._runner()), has_block=True).__aexit__(
            kind, error, traceback
        )

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Wait for a permit. The arguments and the result are the same as for `Mutex.acquire`."""
        with self._taking(Caller.of_method(self._runner()), has_block=False) as permit:
            return await permit.acquire(blocking, timeout)

    async def release(self) -> None:
        """Release a permit. Raises `LeaseLost` if it was lost while held, and RuntimeError if none was taken
        with `acquire`."""
        await self._to_release(Caller.of_method(self._runner()), has_block=False).release()
