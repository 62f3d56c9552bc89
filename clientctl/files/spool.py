"""Holds output in memory while its reader is slow, so that the program can keep fetching and renewing."""

import os
import select
import stat
import threading
from collections import deque
from contextlib import suppress
from typing import Final

from raftd.shared.standard_error import write_all
from raftd.shared.systems import IS_WINDOWS

SPOOL_BYTES_MAX: Final = 128 << 20
"""Once this much output is unread, a write waits for the reader."""
_ENTRY_BYTES: Final = 300
"""The memory that a queued write takes besides its content."""


class Spool:
    """Writes to file descriptors, in the order of the calls. Whatever cannot be written without blocking is
    queued, and written by a background thread. After a failure the rest is dropped, and `write` and `drain`
    raise its OSError."""

    def __init__(self) -> None:
        self._queue: deque[tuple[int, memoryview, bool]] = deque()
        """The queued writes. The thread runs for as long as there are any, and works on the first one."""
        self._bytes = 0
        self._changed = threading.Condition()
        self._failure: OSError | None = None
        self._to_close: list[int] = []

    def write(self, descriptor: int, content: bytes, *, is_optional: bool = False) -> None:
        """Write or queue `content`. The descriptor must stay open until the spool is empty. If queued
        content `is_optional`, a failure to write it affects nothing else."""
        with self._changed:
            self._changed.wait_for(lambda: self._bytes < SPOOL_BYTES_MAX)
            self._check()
            rest = memoryview(content)
            if not self._queue:
                rest = _write_at_once(descriptor, rest)
            if rest:
                self._queue.append((descriptor, rest, is_optional))
                self._bytes += len(rest) + _ENTRY_BYTES
                if len(self._queue) == 1:
                    threading.Thread(target=self._run, name="spool", daemon=True).start()

    def drain(self, timeout_s: float | None = None) -> None:
        """Wait until everything has been written, or the timeout has passed."""
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, timeout_s)
            self._check()

    def close(self, descriptor: int) -> None:
        """Close a descriptor as soon as the spool is empty, without waiting for that."""
        with self._changed:
            self._to_close.append(descriptor)
            self._close_if_empty()

    def _close_if_empty(self) -> None:
        while self._to_close and not self._queue:
            os.close(self._to_close.pop())

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        has_more = True
        while has_more:
            descriptor, content, is_optional = self._queue[0]
            try:
                write_all(descriptor, content)
            except OSError as error:
                if not is_optional:
                    self._failure = error
            with self._changed:
                # After a failure, drop everything that is queued.
                for _ in range(1 if self._failure is None else len(self._queue)):
                    self._bytes -= len(self._queue.popleft()[1]) + _ENTRY_BYTES
                has_more = bool(self._queue)
                self._changed.notify_all()
                self._close_if_empty()


def _write_at_once(descriptor: int, content: memoryview) -> memoryview:
    """Write as much as possible without waiting for the reader, and return the rest. Raises OSError."""
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        write_all(descriptor, content)
        return content[:0]
    # Poll instead of setting O_NONBLOCK, which would affect all programs that share the pipe. Polling does
    # not work for a terminal, which may report that it is writable and then take only one byte.
    if not IS_WINDOWS and not os.isatty(descriptor):
        writable = select.poll()
        writable.register(descriptor, select.POLLOUT)
        with suppress(BlockingIOError):  # another writer has taken the room
            while content and writable.poll(0):
                content = content[os.write(descriptor, content[: select.PIPE_BUF]) :]
    return content
