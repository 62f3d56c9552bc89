"""Takes away what Linux has and Windows lacks, and imposes some of its rules for files. Import it before the
packages that it is for."""

import asyncio  # noqa: F401 (from Python 3.12 on, importing it on Linux needs os.sysconf)
import errno
import mmap
import os
import select
import shutil
import signal
import socket
import stat
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

# These choose their system when they are imported, and have to remain on Linux.
import click  # noqa: F401
import trio

from raftd.shared import systems

MODULES = ("fcntl", "grp", "pwd", "resource", "termios")
NAMES = {
    os: (
        *("O_CLOEXEC", "O_DIRECTORY", "O_NOCTTY", "O_NOFOLLOW", "O_NONBLOCK", "ST_RDONLY", "environb"),
        *("chown", "fchmod", "fchown", "fdatasync", "fork", "fstatvfs", "geteuid", "getuid", "killpg"),
        *("memfd_create", "pread", "pwrite", "register_at_fork", "sched_getaffinity", "statvfs", "sysconf"),
        *("eventfd", "pipe2"),
    ),
    mmap: ("MADV_DONTNEED", "MAP_ANONYMOUS", "MAP_PRIVATE", "PROT_READ"),
    select: ("poll",),
    signal: ("SIGALRM", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGQUIT", "SIGUSR1"),
    socket: ("AF_UNIX", "MSG_DONTWAIT", "SOCK_CLOEXEC", "SOCK_NONBLOCK", "TCP_INFO", "TCP_USER_TIMEOUT"),
    time: ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC", "clock_gettime", "tzset"),
}

systems.IS_WINDOWS = True
socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows has its own
shutil._use_fd_functions = False
shutil._rmtree_impl = shutil._rmtree_unsafe  # the same, from Python 3.14 on
os.process_cpu_count = os.cpu_count
os.O_BINARY = os.O_NOCTTY  # any flag that has no effect on a regular file
sys.modules.update(dict.fromkeys(MODULES))
for module, names in NAMES.items():
    for name in names:
        vars(module).pop(name, None)  # some builds for Linux lack one too

_open, _write, _wait_readable = os.open, os.write, trio.lowlevel.wait_readable
_is_text: dict[int, bool] = {}


def open_descriptor(path, flags, *arguments, **options):
    descriptor = _open(path, flags, *arguments, **options)
    _is_text[descriptor] = not flags & os.O_BINARY
    return descriptor


def write(descriptor, content):
    """A file that was opened without O_BINARY gets a carriage return before each line feed."""
    if not _is_text.get(descriptor):
        return _write(descriptor, content)
    _write(descriptor, bytes(content).replace(b"\n", b"\r\n"))
    return len(content)


async def wait_readable(watched):
    """A pipe cannot be waited for."""
    if stat.S_ISFIFO(os.fstat(watched if isinstance(watched, int) else watched.fileno()).st_mode):
        raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))
    await _wait_readable(watched)


def _protect_open_files(event: str, arguments: tuple[object, ...]) -> None:
    """An open file can be neither renamed nor deleted."""
    if event in ("os.rename", "os.remove"):
        open_files = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
        if os.path.realpath(arguments[0]) in open_files:
            raise PermissionError(errno.EACCES, "The file is in use", arguments[0])


os.open, os.write, trio.lowlevel.wait_readable = open_descriptor, write, wait_readable
sys.addaudithook(_protect_open_files)

# Trio itself needs epoll here, so only the poller loses it.
from raftd.shared.tasks import polling  # noqa: E402

polling.select = SimpleNamespace(select=select.select)
