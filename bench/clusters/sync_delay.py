"""Executes a program whose syncs each start late: `sync_delay.py MS PROGRAM ARGUMENT...`.

The program keeps this process's id. A seccomp filter reports its syncs to a helper process, which lets each
one continue after the delay, and exits with the program. Nothing traces the program, so its other calls,
threads and signals cost what they always do. A tracer would slow a Go program down more than a Python one.

The syncs are fsync, fdatasync, and the write with O_DSYNC that ends an LMDB commit. A filter cannot see a
descriptor's flags, and reporting every write would slow them all. So it recognizes that write by its
size and its offset.

`bench.clusters.slow_syncs` runs this file in a bare interpreter, so it imports nothing from the project.
"""

import ctypes
import errno
import fcntl
import os
import platform
import select
import socket
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final

SYSTEM_CALLS: Final = {"x86_64": (317, 74, 75, 18), "aarch64": (277, 82, 83, 68)}
"""The numbers of seccomp, fsync, fdatasync and pwrite64 on each processor."""
_PIDFD_OPEN: Final = 434
_PR_SET_NO_NEW_PRIVS: Final = 38
_LMDB_META_BYTES, _LMDB_META_OFFSET = 120, 32
"""The size of an LMDB commit's write to a meta page, and its offset within that page. Every page begins at a
multiple of 4096."""

# From linux/filter.h and linux/seccomp.h.
_LOAD_WORD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_CALL_NUMBER, _THIRD_ARGUMENT, _FOURTH_ARGUMENT = 0, 32, 40
_RET_ALLOW, _RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER: Final = 1
_SPEC_ALLOW, _NEW_LISTENER, _WAIT_KILLABLE_RECV = 4, 8, 32
_NOTIF_RECV, _NOTIF_SEND = 0xC0502100, 0xC0182101
_NOTIFICATION_BYTES: Final = 80
_CONTINUE: Final = 1

_libc = ctypes.CDLL(None, use_errno=True)


def _system_call(*arguments: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, arguments))
    if result < 0 and ctypes.get_errno() == errno.EBUSY:
        sys.exit("--sync-delay cannot work below another seccomp listener, as in WSL; run it outside that")
    if result < 0:
        sys.exit(f"--sync-delay needs Linux 5.19 or later, with seccomp: {os.strerror(ctypes.get_errno())}")
    return result


def _install_filter() -> int:
    """Make this process's syncs wait for permission, and return the descriptor that reports them."""
    seccomp, fsync, fdatasync, pwrite = SYSTEM_CALLS[platform.machine()]
    instructions = [  # a jump skips its first number of instructions if equal, and else its second
        (_LOAD_WORD, 0, 0, _CALL_NUMBER),
        (_JUMP_IF_EQUAL, 8, 0, fsync),
        (_JUMP_IF_EQUAL, 7, 0, fdatasync),
        (_JUMP_IF_EQUAL, 0, 5, pwrite),
        (_LOAD_WORD, 0, 0, _THIRD_ARGUMENT),
        (_JUMP_IF_EQUAL, 0, 3, _LMDB_META_BYTES),
        (_LOAD_WORD, 0, 0, _FOURTH_ARGUMENT),
        (_AND, 0, 0, 4095),
        (_JUMP_IF_EQUAL, 1, 0, _LMDB_META_OFFSET),
        (_RETURN, 0, 0, _RET_ALLOW),
        (_RETURN, 0, 0, _RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
    _libc.prctl(*map(ctypes.c_long, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))
    # Without SPEC_ALLOW, some kernels slow a filtered program down. Without WAIT_KILLABLE_RECV, each of the
    # signals that Go sends to its own threads would restart the delay.
    flags = _SPEC_ALLOW | _NEW_LISTENER | _WAIT_KILLABLE_RECV
    return _system_call(seccomp, _SET_MODE_FILTER, flags, ctypes.addressof(program))


def _delay_syncs(listener: int, program: int, delay_s: float) -> None:
    """Let each sync continue after the delay, until the process with the pidfd `program` exits."""
    waiting: deque[tuple[float, int]] = deque()  # at most one for each of the program's threads
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready, _, _ = select.select([listener, program], [], [], timeout_s)
        if program in ready:
            return
        with suppress(FileNotFoundError):  # the calling thread was interrupted or killed
            if ready:
                notification = fcntl.ioctl(listener, _NOTIF_RECV, bytes(_NOTIFICATION_BYTES))
                waiting.append((time.monotonic() + delay_s, struct.unpack_from("Q", notification)[0]))
            while waiting and waiting[0][0] <= time.monotonic():
                _, call = waiting.popleft()
                fcntl.ioctl(listener, _NOTIF_SEND, struct.pack("QqiI", call, 0, 0, _CONTINUE))


def main() -> None:
    delay_ms, *command = sys.argv[1:]
    program = _system_call(_PIDFD_OPEN, os.getpid(), 0)
    to_helper, from_program = socket.socketpair()
    if not os.fork():
        # Fork twice, so that the program has no child that it does not know of.
        if not os.fork():
            to_helper.close()
            _, listeners, _, _ = socket.recv_fds(from_program, 1, 1)
            if listeners:  # none if the filter was refused
                _delay_syncs(listeners[0], program, float(delay_ms) / 1000)
        os._exit(0)
    os.wait()
    socket.send_fds(to_helper, [b"."], [_install_filter()])
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()
