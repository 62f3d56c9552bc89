"""Tells a signal that was sent to this program alone from one that its children have got too.

A terminal, `timeout` and systemd signal a whole group of processes, whereas `kill` and `docker stop` signal
one. The receiver cannot see the difference, so an idle child reports which signals have reached it. A second
one, outside this program's process group, tells systemd's signals from those to that group only.
"""

import subprocess
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import trio

from raftd.shared.systems import IS_WINDOWS

ANSWER_S: Final = 10.0

_ANSWER_EACH_LINE: Final = 'while trapped=; if read line; then echo .; else [ "$trapped" ]; fi; do :; done'
"""`read` fails when a signal interrupts it, and when the input ends because this program has."""


class SignalWitness:
    """Where there is no shell, it reports no signals."""

    def __init__(self, *, in_own_group: bool = False) -> None:
        self._in_own_group = in_own_group
        self._shell: trio.Process | None = None

    @property
    def pids(self) -> set[int]:
        """The id of the child, if it runs."""
        return {self._shell.pid} if self._shell is not None and self._shell.poll() is None else set()

    async def start(self, numbers: Iterable[int]) -> None:
        """Return once the child records these signals."""
        if IS_WINDOWS:
            return
        traps = "".join(f"trap 'echo {number:d}; trapped=1' {number:d}; " for number in numbers)
        with suppress(OSError):
            self._shell = await trio.lowlevel.open_process(
                ["/bin/sh", "-c", traps + _ANSWER_EACH_LINE],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={},
                start_new_session=self._in_own_group,
            )
        await self.signals()

    async def signals(self) -> set[int]:
        """Return the signals that the child has got since the last call."""
        answer = bytearray()
        if self._shell is not None and (pipes := self._shell.stdio) is not None:
            with suppress(trio.BrokenResourceError), trio.move_on_after(ANSWER_S):
                await pipes.send_all(b"\n")
                while b"." not in answer and (received := await pipes.receive_some()):
                    answer += received
        return {int(word) for word in answer.split() if word.isdigit()}

    async def stop(self) -> None:
        if self._shell is not None and self._shell.stdio is not None:
            self._shell.kill()
            with trio.CancelScope(shield=True):
                await self._shell.stdio.aclose()
                await self._shell.wait()
