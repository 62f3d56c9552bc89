"""`clientctl backup run` as a process, through a proxy with TLS and users, while it and nodes are killed."""

import sys
from random import Random

import pytest
import trio

from bench.clusters import process
from clientctl.client import Client
from clientctl.requests import delete_request, put_request
from clientctl.tools.backup.lineage import current_header
from raftd.shared.pb import auth_pb2
from raftd.shared.ports import PortGuard
from tests.support.backup.uploading import Backup
from tests.support.http import get
from tests.support.methods import AUTH
from tests.support.processes.cluster import running_cluster
from tests.support.processes.commands import run, until_text
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.processes

WRITES_PER_KILL = 20


async def write(client, random):
    for _ in range(WRITES_PER_KILL):
        changes = [put_request(f"a/{random.randrange(20)}", random.randbytes(20))]
        await client.txn([], [*changes, delete_request(f"b/{random.randrange(5)}"), put_request("c", "")])
        await client.put(f"b/{random.randrange(5)}", "")


async def test_random_revisions_restore_after_kills(tmp_path, kills, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # a killed uploader leaves its files
    random, backup, log = Random(1), Backup(tmp_path), tmp_path / "uploader.log"
    async with running_cluster(tmp_path / "cluster", nodes=3, proxies=1, tls=True) as cluster:
        async with cluster.client("p1") as client:
            await client.call_once(AUTH["UserAdd"], auth_pb2.AuthUserAddRequest(name="root", password="pw"))
            await client.call_once(
                AUTH["UserGrantRole"], auth_pb2.AuthUserGrantRoleRequest(user="root", role="root")
            )
            await client.call_once(AUTH["AuthEnable"], auth_pb2.AuthEnableRequest())
        tls, proxy, ports = cluster.record.tls, cluster.address("p1"), PortGuard()
        metrics = f"127.0.0.1:{ports.take_free()}"
        ports.close()
        argv = [sys.executable, "-m", "clientctl", f"--endpoints={proxy}", f"--timeout={BOUND_S}"]
        argv += [f"--cacert={tls.cacert}", f"--cert={tls.cert}", f"--key={tls.key}", "backup", "run"]
        argv += [str(backup.path), "--interval=100ms", f"--listen-metrics-url=http://{metrics}"]
        refused = await run(*argv)
        assert (refused.status, backup.path.exists()) == (3, False), refused
        argv.append("--user=root:pw")

        def connected(address):
            return Client([address], tls=tls, user="root", password="pw", timeout=BOUND_S)

        uploader = process.start(argv, log)
        try:
            await until_text(log, "verified")
            async with connected(proxy) as client:
                for number in range(kills or 2):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(write, client, Random(number))
                        victim = random.choice(
                            [await leader(cluster, client), *cluster.names[: 3 * (number > 0)]]
                        )
                        await cluster.kill(victim)
                        await write(client, random)
                        uploader.kill()
                        await process.wait(uploader)
                        start = len(log.read_text())
                        uploader = process.start(argv, log)
                        await cluster.restart(victim, wait=False)
                        async with connected(cluster.address(victim)) as direct:
                            await direct.get("c")
                        await until_text(log, "backing up", start)
                last = (await current_header(client)).revision

                async def has_all():
                    return f"raftd_backup_revision {last}.0" in (await get(metrics, "/metrics")).text

                await until(has_all)
                for revision in random.sample(range(1, last + 1), 100 if kills else 20):
                    await backup.assert_restores(client, revision)
        finally:
            await process.stop(uploader, BOUND_S)
    assert uploader.returncode == 0, log.read_text()
    assert len(backup.timeline().spans()) == 1


async def leader(cluster, client):
    """Return the leader's name. The status needs a user here."""
    member_id = (await client.status(client.endpoints[0])).leader
    return next(it.name for it in (await client.member_list()).members if member_id == it.ID)
