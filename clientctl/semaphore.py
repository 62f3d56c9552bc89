"""Named semaphores. They use the queue of a lock, in which the oldest `limit` keys are the holders."""

from collections.abc import Callable, Iterator
from contextlib import AsyncContextDecorator
from types import TracebackType
from typing import Any, Generic, NamedTuple, TypeVar

import trio

from clientctl.arguments.durations import Duration
from clientctl.leases import Lease
from clientctl.lock import NOT_ACQUIRED, BaseMutex, Held, Lock, Mutex
from raftd.shared.etcd.lock_recipe import quoted

__all__ = ["Semaphore"]

_Lease_co = TypeVar("_Lease_co", covariant=True)
_Permit = TypeVar("_Permit", bound=BaseMutex[Any])


def checked_limit(limit: int) -> int:
    """Return a semaphore's limit. Raises TypeError or ValueError."""
    if not isinstance(limit, int):
        raise TypeError(f"limit must be a whole number, not {type(limit).__name__}")
    if limit < 1:
        raise ValueError(f"limit must be at least 1, not {limit}")
    return limit


class _Holder(NamedTuple):
    caller: object
    has_block: bool


class BaseSemaphore(BaseMutex[_Lease_co], Generic[_Lease_co, _Permit]):
    """What the semaphores of all three clients have in common. Each acquisition takes a permit, which is a
    lock object from `new_permit`. `caller` identifies the current task or thread."""

    def __init__(
        self, name: bytes, limit: int, new_permit: Callable[[], _Permit], caller: Callable[[], object]
    ) -> None:
        super().__init__(None, name)
        self.limit = checked_limit(limit)
        self.new_permit = new_permit
        self._caller = caller
        self._holders: dict[_Permit, _Holder] = {}
        new_permit()  # a wrong argument raises here, not at the first use

    def __repr__(self) -> str:
        return f"<Semaphore {quoted(self.name)}, {len(self._holders)} of {self.limit} held by this object>"

    def _current(self) -> Held[_Lease_co] | None:
        return next((permit._current() for permit in self._permits()), None)

    def _permits(self) -> Iterator[_Permit]:
        """Yield the caller's permits, the latest first. Then yield the others, because a permit may be
        released by another task or thread than the one that acquired it."""
        holders, caller = self._holders.copy(), self._caller()
        held = [permit for permit in holders if permit.locked()]  # a forked child holds none
        yield from (permit for permit in reversed(held) if holders[permit].caller == caller)
        yield from held

    def _note(self, permit: _Permit, *, has_block: bool) -> None:
        self._holders[permit] = _Holder(self._caller(), has_block)

    def _to_release(self, *, has_block: bool) -> _Permit:
        for permit in self._permits():
            holder = self._holders.get(permit)  # another thread may be releasing the same one
            if holder and holder.has_block == has_block and self._holders.pop(permit, None):
                return permit
        raise RuntimeError(NOT_ACQUIRED)


def _current_task() -> object:
    return trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else None


class Semaphore(BaseSemaphore[Lease, Mutex], AsyncContextDecorator):
    """Returned by `Client.semaphore`. Use it in `async with`, or call `acquire` and `release`. Tasks may
    share it: each takes a permit of its own, which `lost`, `held` and the other attributes then describe."""

    def __init__(self, name: bytes, limit: int, new_permit: Callable[[], Mutex]) -> None:
        super().__init__(name, limit, new_permit, _current_task)

    async def __aenter__(self) -> Lock:
        permit = self.new_permit()
        lock = await permit.__aenter__()
        self._note(permit, has_block=True)
        return lock

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._to_release(has_block=True).__aexit__(kind, error, traceback)

    async def acquire(self, blocking: bool = True, timeout: Duration | None = -1) -> bool:
        """Wait for a permit. The arguments and the result are those of `Mutex.acquire`."""
        permit = self.new_permit()
        if is_acquired := await permit.acquire(blocking, timeout):
            self._note(permit, has_block=False)
        return is_acquired

    async def release(self) -> None:
        """Release a permit. Raises `LeaseLost` if it was lost meanwhile, and RuntimeError if `acquire`
        has taken none."""
        await self._to_release(has_block=False).release()
