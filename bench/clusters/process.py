"""Starts processes on this machine that die with this one, waits for them and ends them by pid.

The launcher, the demonstration and the tests call this module.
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
# By their numbers, because a Python that is built for old kernels too, as conda's, has no functions for them.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def start(
    argv: Sequence[str],
    log: Path,
    *,
    environ: Mapping[str, str] | None = None,
    prefix: Sequence[str] = (),
) -> "subprocess.Popen[bytes]":
    """Start `argv` with both outputs appended to `log`; it dies with the calling thread, which must be a
    lasting one.

    That rules out `trio.run_process`, which forks on a pool thread that ends when idle; the fork itself takes
    about a millisecond. The process gets a group of its own, so that a Ctrl-C reaches only its parent, who
    stops it in order. `prefix` is a program that becomes `argv` while keeping the pid (`strace -D`).

    Raises OSError when the log cannot be written.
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


async def wait(process: "subprocess.Popen[bytes]") -> int:
    """Wait for a child and return its exit status, negative for a signal."""
    if process.returncode is None:
        await until_ended(process.pid)
    return process.wait()


async def stop(process: "subprocess.Popen[bytes]", timeout_s: float) -> int:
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


async def stop_stranger(pid: int, argv: Sequence[str], timeout_s: float) -> bool:
    """Stop a process that is not our child, if `pid` still is the process that `argv` started. Return True if
    that took a SIGKILL."""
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
    """Wait until a process has ended, whoever its parent is."""
    with suppress(ProcessLookupError), _pidfd(pid) as descriptor:
        await trio.lowlevel.wait_readable(descriptor)


@contextmanager
def _pidfd(pid: int) -> Iterator[int]:
    """Hold a descriptor that names the process for good, and becomes readable when it ends."""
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
    except (FileNotFoundError, ProcessLookupError):
        return False
    return command_line == b"".join(os.fsencode(argument) + b"\0" for argument in argv)


def how_it_ended(status: int) -> str:
    """Return an exit status in words: `ended with status 3`, `was killed by SIGKILL`."""
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"ended with status {status}"
