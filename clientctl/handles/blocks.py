"""Supports `with` for *handles*, the objects that the library gives to programs. Some are open as soon as
they are created, such as a client or a watch. Others do nothing until they are entered, such as a
campaign."""

import opcode
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial, wraps
from types import TracebackType
from typing import Self

from clientctl.handles.decorators import AsyncGuard
from clientctl.handles.dropping import warn_of_drop, when_dropped


class OpenBlocks:
    """Counts the blocks that share a handle, so that only the last one to end closes it. Any thread may use
    it. It has no lock, which a fork or Ctrl-C could leave locked."""

    def __init__(self) -> None:
        # A list serves as the counter, because appending and popping are atomic.
        self._blocks: list[None] = []

    def begin(self) -> None:
        self._blocks.append(None)

    def end(self) -> bool:
        """Return True if this was the last block."""
        with suppress(IndexError):  # a program may call `__exit__` alone, as `ExitStack.push` does
            self._blocks.pop()
        return not self._blocks


class Deferred[Source]:
    """The result of a method, named `call`, that does nothing until it is entered. Like a coroutine that is
    never awaited, it warns if that never happens. It serves one block at a time, and as a decorator gives
    each call its own copy."""

    def __init__(self, call: str, source: Source) -> None:
        self._call = call
        self._source = source
        self._in_use = threading.Lock()
        text = f"{call}(…) was never entered, so it had no effect: use it in `with` or `async with`"
        self._unused_warning = when_dropped(self, partial(_warn_of_unused, text))

    def __repr__(self) -> str:
        return f"<{self._call}(…), {'entered' if self._in_use.locked() else 'not entered'}>"

    def _begin(self) -> None:
        self._unused_warning.detach()
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(
                f"this {self._call}(…) has already been entered: call `{self._call}` for each block"
            )

    def _end(self) -> None:
        self._in_use.release()

    def _for_each_call(self) -> Callable[[], Self]:
        """Return a factory of unused copies, for use as a decorator."""
        self._unused_warning.detach()
        return partial(type(self), self._call, self._source)


def _warn_of_unused(text: str) -> None:
    warn_of_drop(text, RuntimeWarning)


class TrioBlock[T](Deferred[Callable[[], AbstractAsyncContextManager[T]]], AsyncGuard):
    """A lease, a campaign or a wait for a job of the Trio client."""

    async def __aenter__(self) -> T:
        self._begin()
        try:
            self._manager = self._source()
            return await self._manager.__aenter__()
        except BaseException:
            self._end()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        try:
            return await self._manager.__aexit__(kind, error, traceback)
        finally:
            self._end()


def trio_block[**P, T](method: Callable[P, AsyncIterator[T]]) -> Callable[P, TrioBlock[T]]:
    """Like `asynccontextmanager`, for a public method of the Trio client."""
    manager = asynccontextmanager(method)

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> TrioBlock[T]:
        return TrioBlock(method.__name__, partial(manager, *args, **kwargs))

    return call


def is_with_statement() -> bool:
    """True if a `with` statement has called the `__enter__` method that calls this.

    A `with` statement normally calls `__exit__`. So if its handle is garbage collected while still entered,
    Ctrl-C has kept `__exit__` from running, and the body is over. After an `ExitStack` or a direct call, the
    body may still be running.
    """
    caller = sys._getframe(1).f_back
    if caller is None:
        return False
    code, at = caller.f_code.co_code, caller.f_lasti
    # The statement loads the method, and then makes an ordinary call.
    return opcode.opname[code[at - 2]] == "LOAD_SPECIAL"
