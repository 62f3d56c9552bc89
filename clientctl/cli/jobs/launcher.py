"""Starts the commands of `lock` and `watch` so that they cannot outlive clientctl.

`Launcher` runs `guardian.py` as a helper process. For each command, the helper forks a *guardian*, which
starts the command and kills it if clientctl dies. On Windows there is no helper, and commands are started
directly.

clientctl talks to the helper over the *control* socket. Each request is one byte:

- With a socket attached, it asks for a new guardian. That socket becomes the guardian's *link*.
- Without one, it asks which signals the helper has received. The reply has a byte for each, and then a zero.

On a link, the two sides exchange these messages, in order:

1. clientctl sends the command and its environment, encoded by `marshal`.
2. The guardian sends a line with the command's process id, or with a negated errno if it could not start.
3. The guardian sends a line with its own process id.
4. When the command has ended, the guardian sends a line with the exit status.
5. clientctl closes the link. If it sends a byte first, the guardian just exits. Otherwise, as when clientctl
   dies, the guardian kills the command and all its descendants. This step can come at any time.
"""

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

SIGNAL_REPORT_S: Final = 10.0
"""Timeout for the helper's report of pending signals."""

_REQUEST: Final = b"."
"""The one byte of a request on the control socket. Its value does not matter."""
_RELEASE: Final = b"."
"""Tells a guardian to exit without killing anything."""
_END_OF_SIGNALS: Final = b"\0"

_HELPER: Final = Path(__file__).with_name("guardian.py")
_RUN_HELPER: Final = "import os; exec(open(os.environ['GUARDIAN'], 'rb').read())"
"""Takes the helper's path from the environment. If it were on the command line, `pkill -f clientctl` would
kill the guardians too, and only on Linux can the helper hide its command line."""


class GuardedCommand:
    """A command that runs under a guardian. `wait` and `poll` work like those of `trio.Process`."""

    def __init__(self, link: trio.SocketStream) -> None:
        self.pid = 0
        self.guardian = 0
        """The process id of the guardian."""
        self._link = link
        self._received = b""
        self._status: int | None = None

    async def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Have the guardian start the command. Raises OSError."""
        variables = {os.fsencode(name): os.fsencode(value) for name, value in environment.items()}
        with suppress(trio.BrokenResourceError):  # the next read finds that the guardian is gone
            await self._link.send_all(marshal.dumps(([*map(os.fsencode, command)], variables)))
        self.pid = await self._read_number(if_gone=-errno.ECHILD)
        if self.pid < 0:
            raise OSError(-self.pid, os.strerror(-self.pid))
        self.guardian = await self._read_number(if_gone=0)

    async def wait(self) -> int:
        """Return the exit status, or a negated signal. A killed guardian counts as a killed command."""
        self._status = await self._read_number(if_gone=-signal.SIGKILL)
        return self._status

    def poll(self) -> int | None:
        """Return None while the command runs."""
        try:
            os.kill(self.pid, 0)
        except PermissionError:
            pass  # the command runs as another user
        except OSError:
            return self._status or 0  # the command has ended, but `wait` may not have read its status yet
        return self._status

    def close(self, *, kills: bool) -> None:
        """Let the guardian exit. With `kills`, it first kills the command and all its descendants."""
        with suppress(OSError):
            if not kills:
                os.write(self._link.socket.fileno(), _RELEASE)
        self._link.socket.close()

    async def _read_number(self, *, if_gone: int) -> int:
        """Return the number in the guardian's next line, or `if_gone` if the guardian has died."""
        with suppress(trio.BrokenResourceError):
            while b"\n" not in self._received and (data := await self._link.receive_some()):
                self._received += data
        line, _, self._received = self._received.partition(b"\n")
        return int(line) if line else if_gone


type Command = GuardedCommand | trio.Process


class Launcher:
    """Runs the helper, and starts commands through it. They get `stdin` as their standard input, and inherit
    all other descriptors that clientctl itself has inherited."""

    def __init__(self, stdin: int | None) -> None:
        self.process: trio.Process | None = None
        """The helper; None before `start`, and on Windows."""
        self._stdin = stdin
        self._control: socket.socket | None = None

    async def start(self) -> None:
        if IS_WINDOWS:
            return
        self._control, theirs = socket.socketpair()
        self._control.setblocking(False)
        with theirs:
            theirs.set_inheritable(True)
            command = [sys.executable, "-I", "-S", "-c", _RUN_HELPER, str(theirs.fileno())]
            self.process = await trio.lowlevel.open_process(
                command, stdin=self._stdin, close_fds=False, env={**os.environ, "GUARDIAN": str(_HELPER)}
            )
        await self.group_signals()  # the first reply shows that the helper is ready

    async def launch(self, command: Sequence[str], environment: Mapping[str, str]) -> Command:
        """Start a command. Raises OSError."""
        if not command[0]:
            raise FileNotFoundError(errno.ENOENT, "the command's name is empty")
        if self._control is None:
            return await trio.lowlevel.open_process(command, stdin=self._stdin, env=environment)
        ours, theirs = socket.socketpair()
        guarded = GuardedCommand(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
        try:
            with theirs:
                socket.send_fds(self._control, [_REQUEST], [theirs.fileno()])
            await guarded.start(command, environment)
        except BaseException:
            guarded.close(kills=True)
            raise
        return guarded

    async def group_signals(self) -> set[int]:
        """Return the signals that were sent to our whole process group since the last call, as by Ctrl-C.

        The commands have received those already, so they must not be forwarded. The helper is in our group
        and blocks all signals, so these are the ones that it has pending.
        """
        if self._control is None:
            return {signal.SIGINT}  # on Windows, Ctrl-C reaches all programs of a console
        reply = b""
        with suppress(OSError), trio.move_on_after(SIGNAL_REPORT_S):
            self._control.send(_REQUEST)
            while not reply.endswith(_END_OF_SIGNALS):
                await trio.lowlevel.wait_readable(self._control)
                if not (received := self._control.recv(signal.NSIG)):
                    break  # the helper has died
                reply += received
        return set(reply) - set(_END_OF_SIGNALS)

    async def stop(self) -> None:
        if self._control is not None:
            self._control.close()
        if self.process is not None:
            self.process.kill()
            await self.process.wait()
