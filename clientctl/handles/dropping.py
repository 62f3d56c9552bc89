"""What happens to a handle, such as a watch or a lock, that a program drops without closing it.

A watch or a cache ends, since nobody could read it. A lock, a lease or a job stays held: the program may
still be relying on it.

The garbage collector runs these callbacks on any thread, between any two lines, so they must not block. A
handle detaches its finalizer when it is closed. Collecting a closed handle then runs no Python code. That
matters because a Ctrl-C that interrupts a finalizer is lost.
"""

import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import trio

from clientctl.handles.program_code import warn


class Finalizer(Protocol):
    """A `weakref.finalize`."""

    @property
    def alive(self) -> bool: ...

    def detach(self) -> Any: ...


def token_of(handle: object) -> object:
    """Return a token that is freed together with `handle`. Finalizers are attached to the token.

    In a cycle of garbage, the collector calls the callbacks of weak references first, and only then closes
    generators, whose blocks may still use the handle. A finalizer on the handle itself would therefore run
    too early. The token is a code object, which the collector does not track, so the token lives until the
    handle is really gone.
    """
    return vars(handle).setdefault("_drop_token", _call_soon.__code__.replace())


def when_dropped(handle: object, callback: Callable[[], object]) -> Finalizer:
    """Call `callback`, which must not refer to `handle`, once `handle` is garbage collected. The callback
    runs neither at the interpreter's exit, nor in a forked child, where the handle still belongs to the
    parent."""
    finalizer = weakref.finalize(token_of(handle), _call_in_process, os.getpid(), callback)
    finalizer.atexit = False
    return finalizer


def _call_in_process(pid: int, callback: Callable[[], object]) -> None:
    if os.getpid() == pid:
        callback()


def close_when_dropped(reader: object, close: Callable[[], object]) -> Finalizer:
    """Call the bound method `close` in the current Trio run once `reader` is garbage collected."""
    # Refer to the method weakly. Its object may store an exception whose traceback refers to `reader`, which
    # would then never be collected.
    method = weakref.WeakMethod(close)
    return when_dropped(reader, partial(_call_soon, trio.lowlevel.current_trio_token(), method))


def _call_soon(token: trio.lowlevel.TrioToken, method: Callable[[], Callable[[], object] | None]) -> None:
    if (function := method()) is not None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(function)


def warn_of_drop(text: str, category: type[Warning] = ResourceWarning) -> None:
    """Warn at the line that has dropped a handle. Only a callback of `when_dropped` may call this."""
    warn(text, category, stacklevel=5)


def unreleasable(what: str) -> str:
    """Return the warning for something that is held, and whose handle was dropped."""
    return f"{what} is still held, but can no longer be released: keep a reference, or use `with`"
