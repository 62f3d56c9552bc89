"""Keeps Ctrl-C in a client program from leaving a connection in an inconsistent state."""

from collections.abc import Callable
from typing import Any, cast

from trio.lowlevel import enable_ki_protection

from raftd.shared.tasks.containment import name_of


def uninterrupted[F: Callable[..., Any]](function: F) -> F:
    """Defer KeyboardInterrupt until this function has returned."""
    if hasattr(function, "__code__"):
        return enable_ki_protection(function)

    # Trio recognises the function by its bytecode, which a compiled one lacks.
    @enable_ki_protection
    def call(*args: Any, **named: Any) -> Any:
        return function(*args, **named)

    call.__qualname__ = name_of(function)
    return cast(F, call)
