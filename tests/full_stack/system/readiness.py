"""Waiting until something can be read: what Trio and the product ask of epoll. A simulated file is its own
descriptor."""

import select
from collections.abc import Callable
from typing import Self

import outcome
import trio


class File:
    is_readable = False

    def fileno(self) -> Self:
        return self

    def close(self) -> None:
        """Nothing of the real system is held."""


class Waits(File):
    """Trio's manager of I/O for one process."""

    def __init__(self) -> None:
        self._readers: dict[File, trio.lowlevel.Task] = {}

    def ready(self) -> list[File]:
        return [file for file in self._readers if file.is_readable]

    def process_events(self, _: None) -> None:
        for file in self.ready():
            trio.lowlevel.reschedule(self._readers.pop(file))

    async def wait_readable(self, file: File) -> None:
        def abort(_: object) -> trio.lowlevel.Abort:
            del self._readers[file]
            return trio.lowlevel.Abort.SUCCEEDED

        if file in self._readers:
            raise trio.BusyResourceError
        self._readers[file] = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_writable(self, _: File) -> None:
        await trio.lowlevel.checkpoint()

    def notify_closing(self, file: File) -> None:
        if (reader := self._readers.pop(file, None)) is not None:
            trio.lowlevel.reschedule(reader, outcome.Error(trio.ClosedResourceError()))


class Wakeup(File):
    """The pair of sockets by which other threads wake Trio's."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake

    def wakeup_thread_and_signal_safe(self) -> None:
        self.is_readable = True
        self._wake()

    async def wait_woken(self) -> None:
        await trio.lowlevel.wait_readable(self)
        self.is_readable = False


class Epoll(File):
    """`select.epoll`."""

    closed = False

    def __init__(self) -> None:
        self._watched: list[File] = []

    @property
    def is_readable(self) -> bool:
        return bool(self.poll(0, 1))

    def register(self, file: File, _events: int) -> None:
        if file in self._watched:
            raise FileExistsError
        self._watched.append(file)

    def unregister(self, file: File) -> None:
        self._watched.remove(file)

    def poll(self, _timeout: float, most: int) -> list[tuple[File, int]]:
        return [(file, select.POLLIN) for file in self._watched if file.is_readable][:most]
