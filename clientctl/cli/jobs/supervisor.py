"""Runs a user's commands, forwards signals to them, and waits for them to exit.

A job is a command with the processes that it starts. It stays in this program's process group, so that the
terminal, Ctrl-Z, pipelines and a SIGKILL to the group work as they would without this program.
"""

import math
import os
import signal
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from clientctl.cli.command import race
from clientctl.cli.jobs import processes
from clientctl.cli.jobs.launcher import Command, GuardedCommand, Launcher
from clientctl.cli.output.streams import COMMAND_NOT_RUN, say
from raftd.shared.systems import IS_WINDOWS

KILL_AFTER_S: Final = 5.0
"""The time between SIGTERM and SIGKILL for a job that must stop, as after the loss of its lock."""
KILLING_S: Final = 30.0
"""How long SIGKILL is repeated; it has no effect on another user's process."""
POLL_S: Final = 0.1
"""How often the processes that a command has left behind are looked up, while they are waited for."""
REAP_S: Final = 1.0
EXPLAIN_WAIT_AFTER_S: Final = 5.0

_STOP_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    *(() if IS_WINDOWS else (signal.SIGHUP, signal.SIGQUIT)),
)
_OTHER_SIGNALS: Final = () if IS_WINDOWS else (signal.SIGUSR1, signal.SIGUSR2)


class Supervisor:
    """Runs jobs, and forwards signals to them. Call `run` within `supervise`. `stop_signal` is the last
    signal that has asked for a stop, or 0."""

    def __init__(self, *, as_etcdctl: bool) -> None:
        self.stop_signal = 0
        self.kill_at = math.inf
        """When jobs that are being terminated get SIGKILL at the latest, on Trio's clock."""
        self._launcher = Launcher(stdin=subprocess.DEVNULL if as_etcdctl else None)
        self._commands: set[Command] = set()
        """The command of each unfinished job."""
        self._known_processes: set[tuple[int, int]] = set()
        """The id and the start time of each process that the jobs had when they were last looked up."""
        self._start_lock = trio.Lock()
        """Held while a new child may be missing from `_commands`."""
        self._received_signals: set[int] = set()
        self._changed = trio.Event()

    async def supervise[Value](self, operate: Callable[[], Awaitable[Value]]) -> Value | None:
        """Return the result of `operate`. After a stop signal, wait for its jobs however long they take, then
        cancel it and return None. If this call is cancelled or fails, the jobs are terminated."""
        # A signal that is being ignored stays ignored, also for the job. `nohup` relies on that.
        numbers = [
            number
            for number in (*_STOP_SIGNALS, *_OTHER_SIGNALS)
            if signal.getsignal(number) != signal.SIG_IGN
        ]
        on_signal = partial(self._on_signal, trio.lowlevel.current_trio_token())
        handlers = {number: signal.signal(number, on_signal) for number in numbers}
        if not IS_WINDOWS:  # if our parent left SIGCHLD ignored, the kernel would discard exit statuses
            handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        try:
            await self._launcher.start()
            return await race(self._forward_signals_until_stopped, operate)
        finally:
            with trio.CancelScope(shield=True):
                has_ended = await self._terminate()
                for process in [*self._commands]:
                    self._forget(process, kills=not has_ended)
                await self._launcher.stop()
            for number, handler in handlers.items():
                signal.signal(number, handler)

    async def run(self, command: Sequence[str], variables: Mapping[str, str]) -> tuple[int, str]:
        """Run a command with further environment variables. Return its exit status, and an error message if
        that is not 0. After a stop signal it never returns."""
        await self._halt_if_stopping()
        try:
            async with self._start_lock:
                process = await self._launcher.launch(command, {**os.environ, **variables})
                self._commands.add(process)
                self._known_processes.add((process.pid, processes.start_of(process.pid)))
        except OSError as error:
            return COMMAND_NOT_RUN, f"{command[0] or repr(command[0])}: {error.strerror}"
        status = await process.wait()
        # If a command exits by itself, any processes that it leaves behind are meant to keep running.
        if self.stop_signal or status < 0:
            await self._wait_for_the_rest()
        self._forget(process, kills=False)
        self._changed.set()
        await self._halt_if_stopping()
        if status < 0:
            return 128 - status, f"signal {-status}"
        return status, f"exit status {status}" if status else ""

    def _forget(self, process: Command, *, kills: bool) -> None:
        self._commands.remove(process)
        if not self._commands:
            self._known_processes.clear()
        if isinstance(process, GuardedCommand):
            process.close(kills=kills)

    async def _halt_if_stopping(self) -> None:
        if self.stop_signal:
            await trio.sleep_forever()

    def _on_signal(self, token: trio.lowlevel.TrioToken, number: int, frame: object) -> None:
        # Record the signal here in the handler. A task might run only after `run` has seen its command die of
        # the same signal.
        if number in _STOP_SIGNALS:
            self.stop_signal = number
        self._received_signals.add(number)
        token.run_sync_soon(lambda: self._changed.set())

    async def _forward_signals_until_stopped(self) -> None:
        """Pass on signals and reap orphans, until a stop signal has come and no job is left."""
        while True:
            self._changed = trio.Event()
            async with self._start_lock:
                if self.stop_signal and not self._commands:
                    return
                processes.reap_orphans({self._launcher.process.pid} if self._launcher.process else ())
                await self._pass_on_signals()
            with trio.move_on_after(REAP_S):
                await self._changed.wait()

    async def _pass_on_signals(self) -> None:
        # Ask the helper even if we have received no signal. Otherwise an old signal that reached only the
        # helper would make a later signal to us look like one to the whole group, and that would not be
        # forwarded.
        received = self._received_signals.copy()
        group_signals = await self._launcher.group_signals()
        received |= group_signals & self._received_signals
        self._received_signals -= received
        for number in received:
            if number not in group_signals:
                await self._send_signal(number)
            elif not IS_WINDOWS:  # programs such as `timeout` leave the process group
                await self._send_signal(number, except_group=os.getpgrp())

    async def _wait_for_the_rest(self) -> None:
        with trio.move_on_after(EXPLAIN_WAIT_AFTER_S):
            await self._wait_until_all_ended()
            return
        if running := await self._running_pids():
            with suppress(OSError):  # the terminal may be gone
                say(f"Waiting for processes started by the command: {' '.join(map(str, running))}")
        await self._wait_until_all_ended()

    async def _wait_until_all_ended(self) -> None:
        # Scan twice. One scan misses a process if its parent starts it and then exits during the scan.
        while await self._running_pids() or await self._running_pids():  # noqa: ASYNC110 (only a parent is notified)
            await trio.sleep(POLL_S)

    async def _terminate(self) -> bool:
        """End all jobs, and return True if that has succeeded."""
        await self._send_signal(signal.SIGTERM)
        with trio.move_on_at(min(trio.current_time() + KILL_AFTER_S, self.kill_at)):
            await self._wait_until_all_ended()
        with trio.move_on_after(KILLING_S):
            while not IS_WINDOWS and await self._running_pids():
                await self._send_signal(signal.SIGKILL)
                await trio.sleep(POLL_S)
        if running := await self._running_pids():
            say(f"These processes started by the command could not be stopped: {' '.join(map(str, running))}")
        return not running

    async def _send_signal(self, number: int, *, except_group: int | None = None) -> None:
        for pid in await self._running_pids():
            with suppress(OSError):  # the process has ended, or belongs to another user
                if except_group is None or os.getpgid(pid) != except_group:
                    os.kill(pid, number)

    async def _running_pids(self) -> list[int]:
        """Return the ids of the jobs' processes, parents first."""
        if not (commands := self._commands.copy()):
            return []
        all_processes = await trio.to_thread.run_sync(processes.all_processes)
        command_pids = [process.pid for process in commands if process.poll() is None]
        known_pids = {
            process.pid
            for process in all_processes
            if (process.pid, process.started) in self._known_processes
        }
        guardians = {process.guardian for process in commands if isinstance(process, GuardedCommand)} - {0}
        adopted = processes.adopted_by(guardians, all_processes)
        job_processes = processes.with_descendants({*command_pids, *known_pids, *adopted}, all_processes)
        self._known_processes = {(process.pid, process.started) for process in job_processes}
        return command_pids + [
            process.pid
            for process in job_processes
            if not process.has_ended and process.pid not in command_pids
        ]
