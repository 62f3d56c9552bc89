"""Handles servers that fork without running Python's `os.register_at_fork` hooks, as uWSGI does."""

import os
import sys
from typing import Final

import trio

from clientctl.handles.program_code import warn

UWSGI_WARNING: Final = (
    "a clientctl client is being opened before uWSGI forks, so workers may hang on startup: give uWSGI "
    "--lazy-apps, or open the client in the worker"
)

_last_pid = os.getpid()


def forget_parents_threads() -> None:
    """In a forked child, keep Trio from handing work to idle threads that exist only in the parent."""
    global _last_pid
    if _last_pid != os.getpid():
        # Trio's own fork hook does the same, and it has no public form.
        trio._core._thread_cache.THREAD_CACHE._idle_workers.clear()
        _last_pid = os.getpid()


def warn_if_uwsgi_will_fork() -> None:
    """Warn if this is uWSGI's master. uWSGI forks without taking the GIL. If another thread holds the GIL at
    that moment, the worker waits for it forever, before any Python code could intervene."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() or uwsgi.mule_id():
        return
    if (uwsgi.masterpid() or uwsgi.numproc > 1) and not uwsgi.opt.get("py-call-uwsgi-fork-hooks"):
        warn(UWSGI_WARNING, RuntimeWarning)
