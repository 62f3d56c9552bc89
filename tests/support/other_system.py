"""Takes away what Linux has and a Mac lacks. Import it before the packages that it is for.

`pytest -p tests.support.other_system …` runs any tests so.
"""

import errno
import os
import select
import socket
import sys
import time
import weakref
from types import SimpleNamespace
from typing import Any

# Trio itself needs epoll here.
import trio  # noqa: F401

CALLS = {
    os: (
        *("eventfd", "fdatasync", "memfd_create", "pidfd_open"),
        *("pipe2", "posix_fallocate", "sched_getaffinity"),
    ),
    socket: ("SOCK_CLOEXEC", "SOCK_NONBLOCK", "TCP_KEEPIDLE", "TCP_USER_TIMEOUT"),
    time: ("CLOCK_BOOTTIME",),
}


def _hide(event: str, arguments: tuple[object, ...]) -> None:
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


for module, names in CALLS.items():
    for name in names:
        if hasattr(module, name):
            delattr(module, name)
sys.addaudithook(_hide)

_stat = os.stat


def stat(path, **options):
    _hide("open", (path,))  # stat raises no audit event
    return _stat(path, **options)


os.stat = stat

_bind = socket.socket.bind
_bound: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def bind(new: socket.socket, address: Any) -> None:
    """Two sockets of one port exclude each other, whether one listens or not."""
    if address[1] and any(old.fileno() >= 0 and old.getsockname()[1] == address[1] for old in _bound):
        raise OSError(errno.EADDRINUSE, "Address already in use")
    _bind(new, address)
    _bound.add(new)


socket.socket.bind = bind

# Only now, because they look at what the system has when they are imported.
from clientctl.handles import suspensions  # noqa: E402
from raftd.shared.tasks import polling  # noqa: E402

without_epoll = {name: value for name, value in vars(select).items() if "epoll" not in name.lower()}
polling.select = SimpleNamespace(**without_epoll)

time.CLOCK_UPTIME_RAW = time.CLOCK_MONOTONIC_RAW
suspensions.sys = SimpleNamespace(platform="darwin")
