"""Starts local processes that die with this one, waits for them, and stops them by pid.

Used by the launcher, the demo and the tests.
"""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

_PARENT_DEATH = str(Path(__file__).with_name("parent_death.py"))
# Raw system call numbers, because Python builds that support old kernels, such as conda's, lack the wrappers.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def start(
    argv: Sequence[str],
    log: Path,
    *,
    environ: Mapping[str, str] | None = None,
    prefix: Sequence[str] = (),
) -> subprocess.Popen[bytes]:
    """Start `argv` with its stdout and stderr appended to `log`. It dies with the calling thread, so that
    thread must be long-lived.

    This rules out `trio.run_process`, which forks on a pool thread that exits when idle; the fork itself
    takes about a millisecond. The process gets its own process group, so Ctrl-C reaches only the parent,
    which stops it cleanly. `prefix` is a wrapper that executes `argv` under the same pid.
    Raises OSError if the log cannot be written.
    """
    with log.open("ab") as output:
        return subprocess.Popen(
            [sys.executable, "-I", "-S", _PARENT_DEATH, str(os.getpid()), *prefix, *argv],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environ,
            process_group=0,
        )


async def wait(process: subprocess.Popen[bytes]) -> int:
    """Wait for a child and return its exit status, negative for a signal."""
    if process.returncode is None:
        await until_ended(process.pid)
    return process.wait()


async def stop(process: subprocess.Popen[bytes], timeout_s: float) -> int:
    """Send SIGTERM, and SIGKILL after `timeout_s`; return the exit status. The wait is shielded from
    cancellation."""
    with trio.CancelScope(shield=True):
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
            with trio.move_on_after(timeout_s):
                await wait(process)
        if process.poll() is None:
            process.kill()
            await wait(process)
    return process.wait()


async def stop_non_child(pid: int, argv: Sequence[str], timeout_s: float) -> bool:
    """Stop a process that is not our child, provided that `pid` still runs `argv`. Return True if it took a
    SIGKILL."""
    with trio.CancelScope(shield=True), suppress(ProcessLookupError), _pidfd(pid) as descriptor:
        if not _runs(pid, argv):
            return False
        _system_call(_PIDFD_SEND_SIGNAL, descriptor, signal.SIGTERM, 0, 0)
        with trio.move_on_after(timeout_s):
            await trio.lowlevel.wait_readable(descriptor)
            return False
        _system_call(_PIDFD_SEND_SIGNAL, descriptor, signal.SIGKILL, 0, 0)
        await trio.lowlevel.wait_readable(descriptor)
        return True
    return False


async def until_ended(pid: int) -> None:
    """Wait until a process has exited, even if it is not our child."""
    with suppress(ProcessLookupError), _pidfd(pid) as descriptor:
        await trio.lowlevel.wait_readable(descriptor)


@contextmanager
def _pidfd(pid: int) -> Iterator[int]:
    """Open a pidfd, which is safe against pid reuse and becomes readable when the process exits."""
    descriptor = _system_call(_PIDFD_OPEN, pid, 0)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _system_call(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _runs(pid: int, argv: Sequence[str]) -> bool:
    try:
        command_line = Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    return command_line == b"".join(os.fsencode(argument) + b"\0" for argument in argv)


def how_it_ended(status: int) -> str:
    """Describe an exit status: `ended with status 3`, `was killed by SIGKILL`."""
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"ended with status {status}"
