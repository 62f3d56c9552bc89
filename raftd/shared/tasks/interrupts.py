"""Keeps Ctrl-C in a client program from leaving a connection in an inconsistent state."""

from collections.abc import Callable
from typing import Any, cast

from trio.lowlevel import enable_ki_protection

_is_server = False


def declare_server() -> None:
    """Say, before anything that is `uninterrupted` is imported, that this process handles SIGINT itself."""
    global _is_server
    _is_server = True


def uninterrupted[F: Callable[..., Any]](function: F) -> F:
    """Defer KeyboardInterrupt until this function has returned."""
    if hasattr(function, "__code__"):
        return enable_ki_protection(function)
    if _is_server:
        return function

    # Trio recognises the function by its bytecode, which a compiled one lacks.
    @enable_ki_protection
    def call(*args: Any, **named: Any) -> Any:
        return function(*args, **named)

    return cast(F, call)
