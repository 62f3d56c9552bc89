"""Makes Trio work in a process where gevent or eventlet has monkey-patched threads into greenlets.

Trio's thread is then a greenlet too, and its blocking epoll call would stall all others. So Trio gets an
epoll that waits through the patched `select`, which yields. Everything else in Trio uses the unpatched
modules, including real threads for blocking calls.

Where needed, `clientctl` imports this module before anything imports Trio.
"""

import _thread
import select
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec, module_from_spec
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final


def are_threads_replaced() -> bool:
    """Return True if threading has been monkey-patched."""
    return not isinstance(_thread.start_new_thread, BuiltinFunctionType)


class _Epoll:
    """An epoll whose `poll` lets other greenlets run."""

    def __init__(self) -> None:
        self._epoll = _real_epoll()
        self.register, self.modify = self._epoll.register, self._epoll.modify
        self.unregister, self.close = self._epoll.unregister, self._epoll.close

    def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
        """Wait up to `timeout` seconds for events."""
        if timeout <= 0:
            time.sleep(0)  # the patched sleep, which yields to other greenlets
        else:
            select.select([self._epoll.fileno()], [], [], timeout)
        events: list[tuple[int, int]] = self._epoll.poll(0, maxevents)
        return events


@contextmanager
def _unpatched_modules(*names: str) -> Iterator[dict[str, ModuleType]]:
    """Make imports inside the block get fresh, unpatched copies of these modules."""
    replaced = {name: sys.modules[name] for name in names}
    try:
        for name in names:
            spec = find_spec(name)
            assert spec is not None
            assert spec.loader is not None
            sys.modules[name] = module_from_spec(spec)
            spec.loader.exec_module(sys.modules[name])
        yield {name: sys.modules[name] for name in names}
    finally:
        sys.modules.update(replaced)


@contextmanager
def _eager_imports() -> Iterator[None]:
    """Turn off lazy imports, which would find the patched modules when they are used."""
    mode = sys.get_lazy_imports()
    sys.set_lazy_imports("normal")
    try:
        yield
    finally:
        sys.set_lazy_imports(mode)


_real_epoll: Any = None
_IS_TRIO_ADAPTED: Final = are_threads_replaced() and "clientctl.threads.trio_thread" not in sys.modules
"""True if the threads were patched in time for the code below to import a Trio that suits greenlets."""
if _IS_TRIO_ADAPTED:
    # Trio may already have been imported, for example by eventlet.
    for imported in [name for name in sys.modules if name.partition(".")[0] == "trio"]:
        del sys.modules[imported]
    with _unpatched_modules("_thread", "threading", "select", "socket") as modules, _eager_imports():
        _real_epoll = getattr(modules["select"], "epoll", None)
        vars(modules["select"])["epoll"] = _Epoll
        # Trio keeps its references to the unpatched modules.
        import trio  # noqa: F401


def check_trio() -> None:
    """Raise RuntimeError if Trio cannot run in a greenlet."""
    if not _IS_TRIO_ADAPTED:
        raise RuntimeError(
            "gevent or eventlet patched this process's threads after clientctl was imported: apply the "
            "monkey patching before importing clientctl"
        )
    if _real_epoll is None:
        raise RuntimeError("with gevent or eventlet, clientctl needs a system with epoll, such as Linux")


@contextmanager
def signals_kept() -> Iterator[None]:
    """Keep Trio from taking over signal handling as it starts. It runs in the main thread here, and would
    claim Ctrl-C."""
    try:
        wakeup = signal.set_wakeup_fd(-1)
    except ValueError:  # not the main thread, so it gets no signals
        yield
        return
    interrupt_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.set_wakeup_fd(wakeup)
        signal.signal(signal.SIGINT, interrupt_handler)
