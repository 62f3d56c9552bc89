"""Lets the client's thread run under Apache's mod_wsgi."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import trio


def leave_signals_to_apache() -> None:
    """Under mod_wsgi, keep Trio from taking over signal handling.

    Trio recognizes the main thread by the success of `signal.signal`. mod_wsgi replaces that function with
    one that never fails, so Trio would then call `signal.set_wakeup_fd`, which fails in other threads.
    """
    if hasattr(sys.modules.get("mod_wsgi"), "process_group"):  # outside Apache, it is an ordinary package
        # `trio.run` has no option for this.
        for module in (trio._core._wakeup_socketpair, trio._core._ki):
            vars(module)["is_main_thread"] = lambda: False


@contextmanager
def explained_imports() -> Iterator[None]:
    """If a module, such as `cryptography`, refuses to load in one of mod_wsgi's subinterpreters, raise an
    ImportError that says how to configure Apache."""
    try:
        yield
    except ImportError as error:
        is_subinterpreter = getattr(sys.modules.get("mod_wsgi"), "application_group", "")
        if not is_subinterpreter or isinstance(error, ModuleNotFoundError):
            raise
        raise ImportError(
            "clientctl needs a module that only one application per mod_wsgi process can load: give this "
            "application its own WSGIDaemonProcess, and set WSGIApplicationGroup %{GLOBAL}"
        ) from error
