"""What happens in the year, and what must hold at its end. Any error of a client's call ends the run."""

import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from statistics import median

import trio

from clientctl.client import Client
from clientctl.errors import KeyValueError
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import fetch_cluster_status
from raftd.shared.limits import MIB
from tests.e2e.unattended.machines import CERTIFICATE_S, DISK_BYTES, NODES, PROXIES, Site

VALUE = bytes(48 << 10)
FAULTY_BYTES_PER_S, CALM_BYTES_PER_S = 2 * MIB, 14 * MIB
"""At the higher rate, the log and the unflushed writes take so much of these small disks that sending a
snapshot can fill one."""
LAG_WRITES = 24
"""In the calm, no member gets more than twice this many writes behind. The log retains more than that, so no
member needs a snapshot, however long it waits for a core."""
LEDGER_EVERY = 50
"""Every nth write also creates a permanent key."""
BULK_KEYS = 250
CALM_S = 2 * CERTIFICATE_S
WAIT_LIMIT_S = 60
MEMORY_SLACK_MIB = {**dict.fromkeys(NODES, 32), **dict.fromkeys(PROXIES, 12), "backup": 64}
"""The heap keeps the size of its largest backlog, which may first occur late. For the uploader that is a few
copies of a 16 MiB segment. Each half of the calm writes about 400 MiB."""


class Year:
    def __init__(self, site: Site, operator: Client) -> None:
        self._site, self._operator = site, operator
        self._began = trio.current_time()
        self._acknowledged: Counter[str] = Counter()
        self._is_over = False
        self._bytes_per_s = FAULTY_BYTES_PER_S
        self._turns = {name: trio.Lock() for name in PROXIES}
        """Held during a call of the client that has only this proxy, and while the proxy is down."""
        self._pacing = trio.Lock()
        self._paced_writes = 0

    @property
    def written_bytes(self) -> int:
        return self._acknowledged.total() * len(VALUE)

    async def run(self, rounds: int, disks: float) -> None:
        await self._set_up()
        routes = {"both": PROXIES, "reversed": PROXIES[::-1], **{name: (name,) for name in PROXIES}}
        async with trio.open_nursery() as writers:
            for name, proxies in routes.items():
                writers.start_soon(self._write, name, proxies, len(routes))
            for _ in range(rounds):
                await self._round()
            await self._calm(disks)
            self._is_over = True
        await self._large_deletion()
        await self._check()

    async def _set_up(self) -> None:
        """The operator's last commands."""
        await self._until_whole()
        await self._operator.call_auth("RoleAdd", name="app")
        permission = {"permType": "READWRITE", "key": b"app/", "range_end": b"app0"}
        await self._operator.call_auth("RoleGrantPermission", name="app", perm=permission)
        for user in ("root", "app"):
            await self._operator.call_auth("UserAdd", name=user, options={"no_password": True})
            await self._operator.call_auth("UserGrantRole", user=user, role=user)
        await self._operator.call_auth("AuthEnable")
        # An uploader exits if it finds no cluster at its start, and there is no systemd here to restart it.
        uploader = self._site.uploader
        uploader.start()

        async def is_backing_up() -> bool:
            return uploader.count("backing up timeline") > 0

        await self._until("the backup", is_backing_up)

    async def _write(self, name: str, proxies: tuple[str, ...], writers: int) -> None:
        async with self._site.client("app", *proxies) as client:
            await self._keep_writing(name, client, writers)

    async def _keep_writing(self, name: str, client: Client, writers: int) -> None:
        turn = self._turns.get(name, trio.Lock())
        while not self._is_over:
            due = trio.current_time() + writers * len(VALUE) / self._bytes_per_s
            number = self._acknowledged[name] + 1
            if self._bytes_per_s == CALM_BYTES_PER_S:
                await self._wait_for_slowest_member()
            async with turn:
                await client.put(f"app/last/{name}", b"%d " % number + VALUE)
                if number % LEDGER_EVERY == 0:
                    await client.put(f"app/ledger/{name}/{number}", "")
                    assert (await client.get(f"app/last/{name}")).kvs[0].version == number
            self._acknowledged[name] = number
            await trio.sleep_until(due)

    async def _wait_for_slowest_member(self) -> None:
        """Return when the next write can leave no member too far behind."""

        async def have_caught_up() -> bool:
            leader = (await fetch_cluster_status(self._operator)).leader
            lags = list(leader.node.entries_behind.values()) if leader else []
            return len(lags) == len(NODES) - 1 and max(lags) <= LAG_WRITES

        async with self._pacing:
            if self._paced_writes % LAG_WRITES == 0:
                await self._until("the slowest member", have_caught_up)
            self._paced_writes += 1

    async def _round(self) -> None:
        servers = self._site.servers
        for name in NODES:
            self._say(f"{name} loses its disk")
            former = await self._ids()
            servers[name].kill()
            shutil.rmtree(self._site.disk(name) / "data")
            servers[name].start()
            await self._until_whole(without=former[name])
        for name in PROXIES:
            self._say(f"{name} is killed")
            async with self._turns[name]:
                servers[name].kill()
                servers[name].start()
                await self._until_whole()
        found = await self._until("a leader", self._leader)
        self._say(f"{found}, the leader, is killed")
        servers[found].kill()
        servers[found].start()
        await self._until_whole()

    async def _calm(self, disks: float) -> None:
        """Let the same processes run on, and compare their usage in the two halves of that time.

        A leak raises the median. Peaks say little: a stall fills the bounded queues for some seconds.
        """
        self._say("calm")
        self._bytes_per_s = CALM_BYTES_PER_S
        samples, end = defaultdict(list), trio.current_time() + CALM_S
        while trio.current_time() < end or self.written_bytes < disks * DISK_BYTES:
            await trio.sleep(0.5)
            for program in self._site.programs:
                memory, descriptors = program.usage()
                samples[program.name, "MiB of memory", MEMORY_SLACK_MIB[program.name]].append(memory // MIB)
                samples[program.name, "descriptors", 5].append(descriptors)
            for name in NODES:
                samples[name, "MiB of disk", 12].append(shutil.disk_usage(self._site.disk(name)).used // MIB)
        for (name, what, slack), values in samples.items():
            before, after = max(values[: len(values) // 2]), median(values[len(values) // 2 :])
            self._say(f"{name}: at most {before}, then typically {after} {what}")
            assert after <= before + slack, (name, what, values)

    async def _large_deletion(self) -> None:
        """Delete most of the data, with a compaction in place of the retention's."""
        for number in range(BULK_KEYS):
            await self._wait_for_slowest_member()
            await self._operator.put(f"bulk/{number}", VALUE)
        deleted = await self._operator.delete("bulk/", prefix=True)
        await self._operator.compact(deleted.header.revision)

        async def have_shrunk() -> bool:
            files = [self._site.disk(name) / "data/data.mdb" for name in NODES]
            return all(it.exists() and it.stat().st_size < BULK_KEYS * len(VALUE) * 0.75 for it in files)

        self._say("most data is deleted")
        await self._until("smaller files", have_shrunk)
        await self._until_whole()

    async def _check(self) -> None:
        for name, count in self._acknowledged.items():
            (last,) = (await self._operator.get(f"app/last/{name}")).kvs
            assert (last.version, last.value) == (count, b"%d " % count + VALUE)
            ledger = await self._operator.get(f"app/ledger/{name}/", prefix=True)
            assert len(ledger.kvs) == count // LEDGER_EVERY
        verify = (sys.executable, "-m", "clientctl", "backup", "verify", self._site.backup)

        async def is_backed_up() -> bool:
            return (await trio.run_process(verify, check=False)).returncode == 0

        await self._until("a verified backup", is_backed_up)
        events = (
            "has replaced an unresponsive member",
            "compacted the oldest",
            "defragmented",
            "certificates reloaded",
        )
        counts = {event: sum(it.count(event) for it in self._site.programs) for event in events}
        assert all(counts.values()), counts
        assert not [
            it.name for it in self._site.programs if it.child.poll() is not None or it.count("Traceback")
        ]
        lifetimes = (trio.current_time() - self._began) / CERTIFICATE_S
        self._say(
            f"passed: {self._acknowledged.total()} writes, {lifetimes:.0f} certificate lifetimes, {counts}"
        )

    async def _ids(self) -> dict[str, int]:
        return {member.name: member.id for member in (await fetch_cluster_status(self._operator)).members}

    async def _leader(self) -> str:
        found = await fetch_cluster_status(self._operator)
        return found.name_of(found.leader.table.member_id) if found.leader else ""

    async def _until_whole(self, without: int = 0) -> None:
        """Wait until the doctor finds all servers, and one failure to spare."""

        async def is_whole() -> bool:
            found = await fetch_cluster_status(self._operator)
            has_all = len(found.nodes) == len(NODES) and len(found.proxies) == len(PROXIES)
            return has_all and without not in found.nodes and diagnose(found).tolerated_failures == 1

        await self._until("a whole cluster", is_whole)

    async def _until(self, what: str, attempt: Callable[[], Awaitable[object]]) -> object:
        with trio.move_on_after(WAIT_LIMIT_S):
            while True:
                with suppress(KeyValueError):
                    if result := await attempt():
                        return result
                await trio.sleep(0.3)
        raise AssertionError(
            f"timed out waiting for {what}: {diagnose(await fetch_cluster_status(self._operator))}"
        )

    def _say(self, line: str) -> None:
        seconds = trio.current_time() - self._began
        print(
            f"{seconds:5.1f} s, {self.written_bytes / DISK_BYTES:4.1f} disks: {line}",
            flush=True,
        )
