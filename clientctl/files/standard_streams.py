"""Standard streams that read to the end and write everything, even if their descriptors are non-blocking.

All programs that share a pipe or a terminal share its mode, and some, such as Node.js, change it at any time.
Python's own streams then mistake a pause for the end of the input, and drop the output that does not fit.
"""

import io
import os
import select
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

from raftd.shared.standard_error import WholeOutput, replace_standard_error
from raftd.shared.systems import IS_WINDOWS

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


class _Input(io.FileIO):
    """Standard input, which waits for data even if its descriptor is non-blocking."""

    waits = True
    """If False, the input ends as soon as no data is ready."""
    # Unlike FileIO's methods, these go through `readinto`.
    read = io.RawIOBase.read  # type: ignore[assignment]
    readall = io.RawIOBase.readall

    def readinto(self, buffer: WriteableBuffer) -> int:
        if not self.waits and not select.select((self,), (), (), 0)[0]:
            return 0
        count: int | None
        while (count := super().readinto(buffer)) is None:
            select.select((self,), (), ())
        return count


def replace_standard_streams() -> None:
    """Call this before anything is read or written. Streams that a program has replaced stay as they are."""
    replace_standard_error()
    if IS_WINDOWS:  # the Windows console needs Python's own streams, and `select` takes only sockets
        return
    for name, kind in (("stdin", _Input), ("stdout", WholeOutput)):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            file = kind(stream.fileno(), stream.mode, closefd=False)
            binary = io.BufferedReader(file) if file.readable() else file
            setattr(
                sys, name, io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", write_through=True)
            )


@contextmanager
def input_so_far() -> Iterator[None]:
    """Within the block, standard input ends with what has already arrived."""
    with ExitStack() as undo:
        if isinstance(file := getattr(sys.stdin.buffer, "raw", None), _Input):
            undo.callback(setattr, file, "waits", True)
            file.waits = False
        else:  # Windows offers no other way
            with suppress(OSError):  # not a pipe
                undo.callback(os.set_blocking, sys.stdin.fileno(), os.get_blocking(sys.stdin.fileno()))
                os.set_blocking(sys.stdin.fileno(), False)
        yield
