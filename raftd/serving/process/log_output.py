"""Writes a daemon's log lines without ever blocking or failing the caller.

The reader of a pipe, socket or terminal may stop or disappear. Lines for such an output go through a bounded
queue and a thread, and are dropped and counted when the queue is full. A regular file has no reader to wait
for, so it is written directly and is complete even after a SIGKILL.
"""

import atexit
import io
import os
import stat
import threading
from collections import deque
from collections.abc import Callable
from typing import ClassVar, Final, TextIO

from raftd.shared.standard_error import write_all

QUEUED_BYTES_MAX: Final = 1024 * 1024
DRAIN_S: Final = 1.0
"""How long an exiting process waits for the reader to take the queued lines."""


class LogOutput:
    """A structlog logger for rendered lines. Thread-safe."""

    dropped_lines: ClassVar[int] = 0
    """The total for this process."""

    def __init__(self, stream: TextIO, report_dropped: Callable[[int], None]) -> None:
        """`report_dropped` gets the number of dropped lines once the stream accepts lines again."""
        self._stream = stream
        self._report_dropped = report_dropped
        self._changed = threading.Condition()
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._unreported_drops = 0
        self._uses_queue = _may_block(stream)
        if self._uses_queue:
            threading.Thread(target=self._write_queued, name="log", daemon=True).start()
            atexit.register(self.drain)

    def msg(self, line: str) -> None:
        if not self._uses_queue:
            self._write_or_drop(lambda: self._write(line + "\n"))
            return
        data = (line + "\n").encode(self._stream.encoding, "backslashreplace")
        with self._changed:
            if self._queued_bytes >= QUEUED_BYTES_MAX:
                self._drop()
                return
            self._queue.append(data)
            self._queued_bytes += len(data)
            self._changed.notify_all()

    debug = info = warning = error = critical = msg

    def drain(self, timeout_s: float = DRAIN_S) -> None:
        """Wait until the queued lines are written, or for `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, timeout_s)

    def _write(self, text: str) -> None:
        """Bypass the stream if it has a file, because standard error hides a failure."""
        try:
            descriptor = self._stream.fileno()
        except io.UnsupportedOperation:
            print(text, end="", file=self._stream, flush=True)
        else:
            write_all(descriptor, memoryview(text.encode(self._stream.encoding, "backslashreplace")))

    def _write_queued(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
            # Bypass the stream object: Python aborts at exit if a blocked thread holds the stream's lock.
            self._write_or_drop(lambda: write_all(self._stream.fileno(), memoryview(self._queue[0])))
            with self._changed:
                self._queued_bytes -= len(self._queue.popleft())
                self._changed.notify_all()

    def _write_or_drop(self, write: Callable[[], None]) -> None:
        try:
            write()
        except OSError, ValueError:  # the reader is gone, the disk is full, or the stream is closed
            self._drop()
            return
        with self._changed:
            if not self._unreported_drops or len(self._queue) > 1:  # report the gap after the lines before it
                return
            count, self._unreported_drops = self._unreported_drops, 0
        self._report_dropped(count)

    def _drop(self) -> None:
        with self._changed:
            self._unreported_drops += 1
            LogOutput.dropped_lines += 1


def _may_block(stream: TextIO) -> bool:
    try:
        return not stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except OSError, ValueError:  # a stream without a file
        return False
