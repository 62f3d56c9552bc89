"""Cancels the waits on one handle, from any thread, while its client stays open."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Self

import trio

from clientctl.errors import WaitCancelled
from clientctl.handles.blocks import OpenBlocks
from raftd.shared import errors


class Waits:
    """The waits of a handle. Cancellation is permanent, so that a wait which begins just after `cancel` is
    cancelled too."""

    def __init__(self) -> None:
        self.parent: Waits | None = None
        """The waits of another handle, whose cancellation also cancels these waits."""
        self._is_cancelled = False
        self._interrupts: dict[Callable[[], None], trio.lowlevel.TrioToken] = {}

    @property
    def is_cancelled(self) -> bool:
        return self._is_cancelled or (self.parent is not None and self.parent.is_cancelled)

    def cancel(self) -> None:
        """Safe in any thread, and in a signal handler."""
        self._is_cancelled = True
        for interrupt, token in self._interrupts.copy().items():
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(interrupt)

    def check(self) -> None:
        """Raise `WaitCancelled` after `cancel`."""
        if self.is_cancelled:
            raise WaitCancelled(errors.CANCELLED, "the wait was cancelled")

    @contextmanager
    def wait(self, grace_s: float = 0) -> Iterator[Callable[[], None]]:
        """Cancel the block `grace_s` after `cancel`, and raise `WaitCancelled`. The context manager yields a
        function that ends the wait. A block calls it once it has acquired what it was waiting for, and is not
        cancelled after that."""
        owners = (self,) if self.parent is None else (self, self.parent)

        def interrupt() -> None:
            if interrupt in self._interrupts:
                scope.deadline = min(scope.deadline, trio.current_time() + grace_s)

        def forget() -> None:
            for owner in owners:
                owner._interrupts.pop(interrupt, None)

        def end_wait() -> None:
            forget()
            self.check()

        with trio.CancelScope() as scope:
            try:
                for owner in owners:  # register before the check, so that a concurrent `cancel` is not missed
                    owner._interrupts[interrupt] = trio.lowlevel.current_trio_token()
                self.check()
                yield end_wait
            finally:
                forget()
        if scope.cancelled_caught:
            self.check()


class Closable(ABC):
    """An iterator that ends with the last of its `with` or `async with` blocks."""

    def __init__(self) -> None:
        self._blocks = OpenBlocks()
        self._is_closed = False

    @abstractmethod
    def close(self) -> None:
        """End the iteration. A loop that is waiting ends too."""

    def __enter__(self) -> Self:
        if self._is_closed:
            raise trio.ClosedResourceError("the iterator is closed")
        self._blocks.begin()
        return self

    def __exit__(self, *_: object) -> None:
        if self._blocks.end():
            self.close()

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


class Reader[T](Closable):
    """An iterator of the Trio client."""

    def __init__(self) -> None:
        super().__init__()
        self._waits = Waits()

    @abstractmethod
    async def _next_item(self) -> T:
        """Return the next item. It must wait within `_waits`."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        try:
            return await self._next_item()
        except WaitCancelled, trio.ClosedResourceError:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise

    def close(self) -> None:
        self._is_closed = True
        self._waits.cancel()
