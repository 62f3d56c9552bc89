"""Machines come and go under load: no request fails, and nothing is lost."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from bench.clusters import process
from bench.clusters.readiness import until_healthy
from clientctl.client import Client
from raftd.shared.ports import PortGuard
from tests.support.processes.commands import patient_environment, run_python
from tests.support.processes.load import Load
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.processes

PUTS_BETWEEN = 30
"""Acknowledged puts of each writer between two changes."""


class Machines:
    """Nodes n1 … n5 and a proxy, which knows only the first of them at its start."""

    def __init__(self, directory: Path, ports: PortGuard) -> None:
        self.directory = directory
        self.proxy = f"127.0.0.1:{ports.take_free()}"
        self._ports = {f"n{number}": (ports.take_free(), ports.take_free()) for number in range(1, 6)}
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self._ports[name][0]}"

    def peer_url(self, name: str) -> str:
        return f"http://127.0.0.1:{self._ports[name][1]}"

    async def start_proxy(self) -> None:
        self._start("p1", "proxyd", f"--endpoints={self.address('n1')}", f"--listen-addr={self.proxy}")
        with trio.fail_after(BOUND_S):
            await until_healthy(f"http://{self.proxy}")

    def start(self, name: str, *others: str, joins: bool = True) -> None:
        self._start(
            name,
            "raftd",
            f"--name={name}",
            f"--data-dir={self.directory / name}",
            f"--listen-client-urls=http://{self.address(name)}",
            f"--listen-peer-urls={self.peer_url(name)}",
            f"--initial-cluster={','.join(f'{it}={self.peer_url(it)}' for it in (name, *others))}",
            f"--initial-cluster-state={'existing' if joins else 'new'}",
        )

    def _start(self, name: str, *argv: str) -> None:
        self._running[name] = process.start(
            [sys.executable, "-m", *argv], self.directory / f"{name}.log", environ=patient_environment()
        )

    def kill(self, name: str) -> None:
        self._running[name].kill()
        self._running.pop(name).wait(BOUND_S)

    async def end_of(self, name: str) -> int:
        """Wait until the process has ended by itself, and return its exit status."""
        return await process.wait(self._running.pop(name))

    def stop_all(self) -> None:
        for running in self._running.values():
            running.terminate()
        for running in self._running.values():
            running.wait(BOUND_S)

    async def member(self, *arguments: str) -> str:
        """Run `clientctl member` at the proxy."""
        flags = (f"--endpoints={self.proxy}", f"--timeout={BOUND_S}s")
        done = await run_python("clientctl", *flags, "member", *arguments)
        assert done.status == 0, (arguments, done.stderr)
        return done.stdout

    async def until_voters(self, *names: str) -> None:
        """Wait until exactly these are members, and all of them vote."""
        async with Client([self.proxy], timeout=BOUND_S) as client:

            async def are_voters() -> bool:
                members = (await client.member_list()).members
                return {it.name for it in members} == set(names) and not any(it.isLearner for it in members)

            await until(are_voters)

    async def add(self, name: str, *others: str) -> None:
        await self.member("add", name, f"--peer-urls={self.peer_url(name)}")
        self.start(name, *others)
        await self.until_voters(name, *others)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    ports = PortGuard()
    made = Machines(tmp_path, ports)
    try:
        yield made
    finally:
        made.stop_all()
        ports.close()


async def test_from_one_to_five_and_back_to_three(machines: Machines) -> None:
    """The first node, which every other one and the proxy began with, is gone in the end, and disturbs nobody
    (hazard 49)."""
    machines.start("n1", joins=False)
    await machines.start_proxy()
    load = Load(machines.proxy, "load")
    done = 0

    async def proceed() -> None:
        nonlocal done
        done = min(load.per_writer) + PUTS_BETWEEN
        await load.until_acknowledged(done)

    async with load.running():
        await proceed()
        members = ["n1"]
        for name in ("n2", "n3", "n4", "n5"):
            await machines.add(name, *members)
            members.append(name)
            await proceed()
        for name in ("n1", "n2"):
            await machines.member("remove", name)
            assert await machines.end_of(name) == 3
            await proceed()
    assert load.refused == 0
    for name in ("n3", "n4", "n5"):
        await load.check(machines.address(name))


async def test_the_members_follow_a_declaration(machines):
    def listed(*names):
        return ",".join(f"{name}={machines.peer_url(name)}" for name in names)

    machines.start("n1", joins=False)
    machines.start("n2", "n1")
    await machines.start_proxy()
    await machines.member("apply", listed("n1", "n2"))
    await machines.member("apply", "--only-remove", listed("n2", "n3"))
    assert await machines.end_of("n1") == 3
    await machines.until_voters("n2")
    for members, status, text in (
        (listed("n2", "n3"), 3, "n3"),
        (listed("n2", "n2"), 2, "list each member once"),
        ("n2", 2, "is not NAME=https://HOST:PORT"),
    ):
        done = await run_python(
            "clientctl", f"--endpoints={machines.proxy}", "member", "apply", "--wait=1s", members
        )
        assert (done.status, text in done.stderr) == (status, True), done.stderr


async def test_a_lost_machine_is_replaced(machines: Machines) -> None:
    """Its disk comes back empty, and is let in by one command."""
    machines.start("n1", joins=False)
    await machines.start_proxy()
    await machines.add("n2", "n1")
    await machines.add("n3", "n1", "n2")
    load = Load(machines.proxy, "load")
    async with load.running():
        await load.until_acknowledged(PUTS_BETWEEN)
        machines.kill("n3")
        shutil.rmtree(machines.directory / "n3")
        machines.start("n3", "n1", "n2")
        await load.until_acknowledged(2 * PUTS_BETWEEN)
        assert "Member" in await machines.member("replace", "n3")
        await machines.until_voters("n1", "n2", "n3")
        await load.until_acknowledged(3 * PUTS_BETWEEN)
        machines.kill("n1")
        await load.until_acknowledged(4 * PUTS_BETWEEN)
    assert load.refused == 0
    await load.check(machines.address("n3"))
