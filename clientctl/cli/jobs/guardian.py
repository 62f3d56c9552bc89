"""Starts the commands of `lock` and `watch`, and kills them if clientctl dies, for example from SIGKILL.

It runs as a script, without the package, and forks a guardian for each command. The guardian is the command's
parent and, on Linux, adopts each descendant whose own parent exits, so that none can escape. It leaves
clientctl's session, in order to survive a SIGKILL to the process group. `launcher.py` has the protocol.
"""

import ctypes
import marshal
import os
import select
import signal
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress

_NAME = b"guardian"
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_SIGSET_BYTES = 128


def serve(control: socket.socket) -> None:
    """Serve clientctl's requests, which are one byte each. A request that carries a socket starts a job. Any
    other request is answered with the signals that this process has received since the previous one, followed
    by a zero."""
    control.set_inheritable(False)
    _rename()
    clientctl_pid = os.getppid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # guardians leave no zombies
    while (request := socket.recv_fds(control, 1, 1))[0]:
        if not (descriptors := request[1]):
            pending = [signal.sigwait([number]) for number in signal.sigpending() - {signal.SIGCHLD}]
            control.sendall(bytes([*pending, 0]))
            continue
        with socket.socket(fileno=descriptors[0]) as link:
            link.set_inheritable(False)
            if not os.fork():
                control.close()
                _guard(link, mask, clientctl_pid)
                os._exit(0)


def _rename() -> None:
    """On Linux, replace the process's name and command line by "guardian". Otherwise a `pkill` could match
    both clientctl and this process. That would look like a signal to the whole process group, so clientctl
    would not forward the signal, and the commands would never get it."""
    if sys.platform == "linux":
        libc = ctypes.CDLL(None)
        size = len(os.fsencode(" ".join(sys.orig_argv)))
        libc.prctl(_PR_SET_NAME, _NAME)
        arguments = ctypes.c_void_p.in_dll(libc, "program_invocation_name")
        ctypes.memmove(arguments, _NAME.ljust(size, b"\0"), size)


def _guard(link: socket.socket, mask: Iterable[int], clientctl_pid: int) -> None:
    """Run the command that clientctl sends on `link`, and report on it as `launcher.py` describes. Return
    when clientctl sends a byte. If clientctl dies instead, kill the job."""
    command, environment = marshal.load(link.makefile("rb"))
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    wakeup_reader, wakeup_writer = os.pipe()
    os.set_blocking(wakeup_writer, False)
    signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    try:
        ignored_by_python = signal.SIGPIPE, signal.SIGXFSZ
        pid = os.posix_spawnp(command[0], command, environment, setsigmask=mask, setsigdef=ignored_by_python)
    except OSError as error:
        _report(link, -(error.errno or 1))
        return
    session = os.getsid(0)
    running = {pid}
    os.setsid()
    _report(link, pid)
    _report(link, os.getpid())
    sources = select.poll()
    sources.register(link, select.POLLIN)
    sources.register(wakeup_reader, select.POLLIN)
    if sys.platform == "linux":
        signals = ctypes.CDLL(None).signalfd(-1, b"\xff" * _SIGSET_BYTES, 0)
        if signals >= 0:
            sources.register(signals, select.POLLIN)  # readable while a blocked signal is pending
    while link.fileno() not in (ready := dict(sources.poll())):
        if wakeup_reader in ready:
            os.read(wakeup_reader, 1)
        _pass_on_signals(pid, session, clientctl_pid)
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] in running:
                    running.clear()
                    _report(link, os.waitstatus_to_exitcode(ended[1]))
    with suppress(ConnectionError):
        if link.recv(1):
            return
    _kill_all(running)


def _pass_on_signals(command_pid: int, session: int, clientctl_pid: int) -> None:
    """Forward to clientctl the signals that the job has sent to its parent, as with `kill $PPID`. This works
    only on Linux, which reports a signal's sender. Signals from other senders are dropped, because those
    senders, such as systemd, signal clientctl too."""
    if sys.platform == "linux":
        while sent := signal.sigtimedwait(signal.valid_signals() - {signal.SIGCHLD}, 0):
            with suppress(ProcessLookupError):  # a subshell or /bin/kill has ended already
                if sent.si_pid != command_pid and os.getsid(sent.si_pid) != session:
                    continue
            with suppress(ProcessLookupError):
                os.kill(clientctl_pid, sent.si_signo)


def _report(link: socket.socket, number: int) -> None:
    with suppress(ConnectionError):  # the next read notices that clientctl has died
        link.sendall(b"%d\n" % number)


def _kill_all(command_pids: set[int]) -> None:
    """Kill the job one generation after another: the guardian adopts the children of each child that dies.
    Daemons are killed too, because they cannot be told apart from a job to which `su -c` or `sudo` has given
    a session of its own."""
    generation = _children() | command_pids
    spared = set[int]()
    while generation:
        for pid in generation:
            try:
                os.kill(pid, signal.SIGKILL)
            except PermissionError:
                spared.add(pid)
        # Wait for any child, not for each in turn. Otherwise a child that hangs in the kernel would keep the
        # children of the other ones from being killed.
        with suppress(ChildProcessError):
            if generation - spared:
                os.wait()
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
        generation = _children() - spared


def _children() -> set[int]:
    """Return this process's children, including zombies. Without /proc, the result is empty."""
    pids = set()
    with suppress(OSError):
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                pids.add(pid)
    return pids


if __name__ == "__main__":
    with suppress(ConnectionError, EOFError):  # clientctl has died
        serve(socket.socket(fileno=int(sys.argv[1])))
