"""Starts commands through the program in `guardian.py`; on Windows, directly."""

import errno
import marshal
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from raftd.shared.systems import IS_WINDOWS

ANSWER_S: Final = 10.0
"""How long the program may take to name its signals."""

_PROGRAM: Final = Path(__file__).with_name("guardian.py")
_RUN_PROGRAM: Final = "import os; exec(open(os.environ['GUARDIAN'], 'rb').read())"
"""Keeps the path out of the command line, where `pkill -f clientctl` would match it. Only on Linux can the
program rename itself."""


class GuardedCommand:
    """A command whose parent is the process `guardian`. Its methods are like those of `trio.Process`."""

    def __init__(self, link: trio.SocketStream) -> None:
        self.pid = self.guardian = 0
        self._link = link
        self._received = b""
        self._status: int | None = None

    async def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Raises OSError."""
        variables = {os.fsencode(name): os.fsencode(value) for name, value in environment.items()}
        with suppress(trio.BrokenResourceError):
            await self._link.send_all(marshal.dumps(([*map(os.fsencode, command)], variables)))
        self.pid = await self._report(-errno.ECHILD)
        if self.pid < 0:
            raise OSError(-self.pid, os.strerror(-self.pid))
        self.guardian = await self._report(0)

    async def wait(self) -> int:
        """Return the exit status, or a negated signal. A killed guardian counts as a killed command."""
        self._status = await self._report(-signal.SIGKILL)
        return self._status

    def poll(self) -> int | None:
        """Return None while the command runs."""
        try:
            os.kill(self.pid, 0)
        except OSError as error:
            return self._status if error.errno == errno.EPERM else self._status or 0
        return self._status

    def close(self, *, kills: bool) -> None:
        """End the guardian, which first kills what is left of the job if so told."""
        with suppress(OSError):
            if not kills:
                os.write(self._link.socket.fileno(), b".")
        self._link.socket.close()

    async def _report(self, if_gone: int) -> int:
        with suppress(trio.BrokenResourceError):
            while b"\n" not in self._received and (data := await self._link.receive_some()):
                self._received += data
        line, _, self._received = self._received.partition(b"\n")
        return int(line) if line else if_gone


type Command = GuardedCommand | trio.Process


class Launcher:
    """Commands get the standard input `stdin`, and all other descriptors that this program has inherited."""

    def __init__(self, stdin: int | None) -> None:
        self.process: trio.Process | None = None
        self._stdin = stdin
        self._control: socket.socket | None = None

    async def start(self) -> None:
        if IS_WINDOWS:
            return
        self._control, theirs = socket.socketpair()
        self._control.setblocking(False)
        with theirs:
            theirs.set_inheritable(True)
            command = [sys.executable, "-I", "-S", "-c", _RUN_PROGRAM, str(theirs.fileno())]
            self.process = await trio.lowlevel.open_process(
                command, stdin=self._stdin, close_fds=False, env={**os.environ, "GUARDIAN": str(_PROGRAM)}
            )
        await self.group_signals()

    async def launch(self, command: Sequence[str], environment: Mapping[str, str]) -> Command:
        """Raises OSError."""
        if not command[0]:
            raise FileNotFoundError(errno.ENOENT, "the command's name is empty")
        if self._control is None:
            return await trio.lowlevel.open_process(command, stdin=self._stdin, env=environment)
        ours, theirs = socket.socketpair()
        guarded = GuardedCommand(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
        try:
            with theirs:
                socket.send_fds(self._control, [b"."], [theirs.fileno()])
            await guarded.start(command, environment)
        except BaseException:
            guarded.close(kills=True)
            raise
        return guarded

    async def group_signals(self) -> set[int]:
        """Return the signals that this program's whole process group has got since the last call, as it
        does from a terminal."""
        if self._control is None:
            return {signal.SIGINT}  # on Windows, Ctrl-C reaches all programs of a console
        answer = b""
        with suppress(OSError), trio.move_on_after(ANSWER_S):
            self._control.send(b".")
            while not answer.endswith(b"\0"):
                await trio.lowlevel.wait_readable(self._control)
                answer += self._control.recv(signal.NSIG) or b"\0"
        return set(answer) - {0}

    async def stop(self) -> None:
        if self._control is not None:
            self._control.close()
        if self.process is not None:
            self.process.kill()
            await self.process.wait()
