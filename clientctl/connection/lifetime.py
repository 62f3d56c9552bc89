"""Checks that a client is used only inside its `async with` block.

Outside it, the client's tasks are not running, and an operation would hang.
"""

from typing import TYPE_CHECKING, Final

import trio

CLOSED: Final = "the client is closed"
NOT_ENTERED: Final = "the client has not been entered: use it within `async with Client(…) as client:`"


class AsyncOnly:
    """A base class that makes a plain `with` raise an error that points to the blocking client."""

    if not TYPE_CHECKING:  # type checkers should still reject `with`

        def __enter__(self) -> None:
            raise TypeError(
                "this client needs `async with`. In blocking code, write `from clientctl.sync import Client`"
            )

        def __exit__(self, *_: object) -> None:
            """Python looks this method up before it calls `__enter__`."""


class Lifetime:
    """The lifetime of one client: it is entered once and closed once."""

    def __init__(self) -> None:
        self._entered = self._closed = False

    def begin(self) -> None:
        """Mark the client as entered. Raises RuntimeError on a second call, and outside of Trio."""
        if not trio.lowlevel.in_trio_task():
            raise RuntimeError(
                "clientctl.Client runs on Trio. With asyncio, write `from clientctl.aio import Client`; in "
                "blocking code, `from clientctl.sync import Client`"
            )
        if self._entered:
            raise RuntimeError("a client can be entered only once: create a new one")
        self._entered = True

    def end(self) -> None:
        """Mark the client as closed."""
        self._closed = True

    def check(self) -> None:
        """Raise RuntimeError if the client is not entered yet, or `trio.ClosedResourceError` if it is
        closed."""
        if not self._entered:
            raise RuntimeError(NOT_ENTERED)
        if self._closed:
            raise trio.ClosedResourceError(CLOSED)
