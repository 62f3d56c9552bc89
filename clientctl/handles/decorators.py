"""Runs a function under a lock, a lease or a leadership, as a decorator or for `lead`.

Calling a coroutine function or a generator function runs none of its body. So if the *guard* (the context
manager that holds the lock) only surrounded the call, the lock would be released before the body began.
"""

import inspect
from collections.abc import Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    ContextDecorator,
)
from functools import wraps
from typing import Any, Final, cast

_NEEDS_ASYNC_CLIENT: Final = "the blocking client cannot run an async function: use clientctl.aio"
_NEEDS_BLOCK: Final = "its body would run only after the release: write a `with` block instead"


def _is_of_kind(kind: Callable[[object], bool], function: object) -> bool:
    """True if a function, or the `__call__` method of an object, is of this kind."""
    return kind(function) or (callable(function) and kind(type(function).__call__))


def _is_async(function: object) -> bool:
    return _is_of_kind(inspect.iscoroutinefunction, function) or _is_of_kind(
        inspect.isasyncgenfunction, function
    )


def _is_generator(function: object) -> bool:
    return _is_of_kind(inspect.isgeneratorfunction, function) or _is_of_kind(
        inspect.isasyncgenfunction, function
    )


def _cannot_guard(function: object) -> TypeError:
    return TypeError(f"cannot guard {getattr(function, '__qualname__', function)}, because {_NEEDS_BLOCK}")


def refuse_async(function: object) -> None:
    """Raise TypeError for a function that only an event loop can run."""
    if _is_async(function):
        raise TypeError(_NEEDS_ASYNC_CLIENT)


def refuse_generator(function: object) -> None:
    """Raise TypeError for a generator function of either kind."""
    if _is_generator(function):
        raise _cannot_guard(function)


def finished[Result](function: object, result: Result) -> Result:
    """Return the result of a guarded function. Raises TypeError if the result is a coroutine or a generator
    that has yet to run, for example from a lambda that calls an async function."""
    if inspect.iscoroutine(result):
        result.close()
        raise _cannot_guard(function)
    # The result of a `contextmanager` function keeps its generator in `gen`.
    body = getattr(result, "gen", result) if type(result).__module__ == "contextlib" else result
    is_deferred = (inspect.isgenerator(body) or inspect.isasyncgen(body)) and body.__name__ != "<genexpr>"
    if is_deferred and _has_no_body_of_its_own(function):
        raise _cannot_guard(function)
    return result


def _has_no_body_of_its_own(function: Any) -> bool:
    """True for a lambda, and for a decorator around a generator function. Any other function has run its own
    body, and may return an iterator over its results."""
    inner = inspect.unwrap(function)
    return _is_generator(inner) or getattr(inner, "__name__", "") == "<lambda>"


class Guard(ContextDecorator):
    """A context manager of the blocking client. As a decorator, it covers each call of a plain function, and
    each run of a generator. It refuses async functions, whose event loop it would block."""

    def _for_each_call(self) -> Callable[[], AbstractContextManager[object]]:
        """Return a function that provides the context manager for one call of a decorated function."""
        return lambda: cast(AbstractContextManager[object], self)

    def __call__[Function: Callable[..., Any]](self, func: Function) -> Function:
        guard = self._for_each_call()
        refuse_async(func)

        def generate(*args: Any, **kwargs: Any) -> Any:
            with guard():
                return (yield from func(*args, **kwargs))

        def call(*args: Any, **kwargs: Any) -> Any:
            with guard():
                return finished(func, func(*args, **kwargs))

        return cast(Function, wraps(func)(generate if _is_generator(func) else call))


class AsyncGuard(AsyncContextDecorator):
    """A context manager of the asyncio or Trio client. As a decorator, it covers each run of a coroutine. It
    refuses generators, because losing the lock or lease would cancel whatever their consumer is doing between
    two items."""

    def _for_each_call(self) -> Callable[[], AbstractAsyncContextManager[object]]:
        """Return a function that provides the context manager for one call of a decorated function."""
        return lambda: cast(AbstractAsyncContextManager[object], self)

    def __call__[Function: Callable[..., Any]](self, func: Function) -> Function:
        guard = self._for_each_call()
        refuse_generator(func)

        @wraps(func)
        async def call(*args: Any, **kwargs: Any) -> Any:
            async with guard():
                result = func(*args, **kwargs)
                return await result if inspect.isawaitable(result) else finished(func, result)

        return cast(Function, call)
