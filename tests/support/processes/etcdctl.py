"""Debian's etcdctl against one server of a real cluster."""

import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.commands import Ended, run
from tests.support.waiting import BOUND_S

TIMEOUTS = (f"--dial-timeout={BOUND_S}s", f"--command-timeout={BOUND_S}s")
"""The flags for a command that should succeed. clientctl takes them too."""


class Etcdctl:
    """etcdctl against one server of the cluster, each test below a prefix of its own."""

    def __init__(self, cluster: LocalCluster, server: str, prefix: str) -> None:
        self._argv = ("etcdctl", "--endpoints", cluster.address(server), *TIMEOUTS)
        self.prefix = f"{prefix}-{server}/"

    async def run(self, *arguments: str, stdin: str = "") -> Ended:
        return await run(*self._argv, *arguments, stdin=stdin.encode(), environ={"ETCDCTL_API": "3"})

    async def __call__(self, *arguments: str, stdin: str = "") -> str:
        """Run a command, assert that it succeeds with empty stderr, and return its output; "~" stands for the
        prefix."""
        ended = await self.run(*(word.replace("~", self.prefix) for word in arguments), stdin=stdin)
        assert (ended.status, ended.stderr) == (0, ""), ended
        return ended.stdout.replace(self.prefix, "~")

    @asynccontextmanager
    async def running(self, *arguments: str) -> AsyncIterator[Running]:
        """It runs until it ends, or is killed at the end of the block; "~" stands for the prefix."""
        argv = [*self._argv, *(word.replace("~", self.prefix) for word in arguments)]
        async with trio.open_nursery() as nursery:
            start = partial(
                trio.run_process,
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "ETCDCTL_API": "3"},
                check=False,
            )
            yield Running(await nursery.start(start), self.prefix)
            nursery.cancel_scope.cancel()


class Running:
    """A running etcdctl and its output so far."""

    def __init__(self, process: trio.Process, prefix: str) -> None:
        self.process = process
        self.stdout = ""
        self._prefix = prefix

    async def say(self, line: str) -> None:
        assert self.process.stdin is not None
        await self.process.stdin.send_all(line.replace("~", self._prefix).encode() + b"\n")

    async def until_printed(self, text: str) -> None:
        """Wait until it has printed this text; "~" stands for the prefix."""
        assert self.process.stdout is not None
        with trio.fail_after(BOUND_S):
            while text not in self.stdout:
                received = await self.process.stdout.receive_some()
                assert received, f"it ended with {self.stdout!r}"
                self.stdout += received.decode().replace(self._prefix, "~")

    async def ended(self) -> int:
        with trio.fail_after(BOUND_S):
            return await self.process.wait()
