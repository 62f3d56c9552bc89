"""install.sh compiles the modules of the hot path, and a cluster of compiled programs serves as any other."""

import os
from pathlib import Path

import pytest
import trio

from clientctl.requests import compare, put_request, range_request
from raftd.shared.errors import Status
from raftd.shared.session.codec import encode_request
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.messages import Batch, Command, Kind
from raftd.shared.transport.client.channel import connect
from tests.repository.deploy.stack import DEPLOY
from tests.support import http
from tests.support.methods import KV
from tests.support.processes.cluster import running_cluster
from tests.support.processes.commands import run
from tests.support.waiting import BOUND_S

pytestmark = [pytest.mark.processes, pytest.mark.timeout(1800)]

INSTALLED = Path(DEPLOY.parent, os.environ.get("RAFTD_INSTALLED") or "build/compiled/opt/raftd/venv").parents[
    2
]
"""`make installed` has compiled it already. It stays for the next run: compiling takes minutes."""


async def install():
    argv = [
        str(DEPLOY / "install.sh"),
        "--root",
        str(INSTALLED),
    ]
    done = await trio.run_process(argv, capture_stdout=True, capture_stderr=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


async def test_a_compiled_cluster_serves_puts_gets_watches_transactions_and_users(tmp_path, monkeypatch):
    await install()
    # Programs would find this checkout in the directory in which they are started.
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    programs = INSTALLED / "opt/raftd/venv/bin"
    for program in ("raftd", "proxyd", "clientctl", "raftd-bench"):
        assert "(compiled)" in (await run(str(programs / program), "--version")).stdout
    with trio.fail_after(BOUND_S):
        async with running_cluster(tmp_path, python=str(programs / "python")) as cluster:
            await malformed_batches(cluster.address(await cluster.leader()))
            for name in ("n1", "p1"):
                await pages(cluster.address(name))
                await large_page(cluster.address(name))
            await keys(cluster)
            await users(str(programs / "clientctl"), cluster.address("p1"))


async def malformed_batches(address):
    """In the log they would end every node, and again at each start."""
    good = Batch.of(1, 0, [Command(1, Kind.PUT, put_request("k", "0").SerializeToString())])
    for batch in (good._replace(session=-1), good._replace(sequences=(1.5,)), good._replace(requests=("k",))):
        async with connect(address) as channel, channel.stream(SESSION_STREAM) as stream:
            await stream.send(encode_request([batch]))
            with pytest.raises(Status, match="cannot be decoded"):
                await stream.receive_all()


async def pages(address):
    """Calls by HTTP reach the same compiled handlers."""
    for path in ("/v3/kv/put", "/v3/kv/range"):
        assert (await http.get(address, path, method="POST", body=b'{"key": "ag=="}')).status == 200
    assert (await http.get(address, "/health")).status == 200
    watch = b'{"create_request": {"key": "ag==", "start_revision": 1}}'
    seen = await http.get(address, "/v3/watch", method="POST", body=watch, enough=lambda it: "events" in it)
    assert "events" in seen.text


async def large_page(address):
    """Its reply comes in parts."""
    value = bytes(1_400_000)
    async with connect(address) as channel:
        await channel.unary(KV["Put"], put_request("large", value), timeout=BOUND_S)
        page = await channel.unary(KV["Range"], range_request("large", prefix=True, limit=1), timeout=BOUND_S)
    assert page.kvs[0].value == value


async def keys(cluster):
    """Put, get, watch and change keys."""
    async with cluster.client("p1") as client, client.watch("k") as watch:
        await client.put("k", "1")
        assert (await client.get("k")).kvs[0].value == b"1"
        unchanged = compare("k", "value", "=", "1")
        assert (await client.txn([unchanged], [put_request("k", "2")])).succeeded
        assert not (await client.txn([unchanged], [put_request("k", "3")])).succeeded
        assert [(await watch.__anext__()).kv.value for _ in range(2)] == [b"1", b"2"]


async def users(clientctl, address):
    """Have only a user with a role read the key, by the compiled command."""

    async def ask(*arguments, stdin=b""):
        return await run(clientctl, "--endpoints", address, *arguments, stdin=stdin)

    for name in ("root", "ann"):
        assert (await ask("user", "add", name, "--interactive=false", stdin=b"secret")).status == 0
    for arguments in (
        ("role", "add", "reader"),
        ("role", "grant-permission", "reader", "read", "k"),
        ("user", "grant-role", "ann", "reader"),
        ("user", "grant-role", "root", "root"),
        ("auth", "enable"),
    ):
        ended = await ask(*arguments)
        assert ended.status == 0, ended.stderr
    assert (await ask("--user", "ann:secret", "get", "k")).stdout == "k\n2\n"
    assert "permission denied" in (await ask("--user", "ann:secret", "put", "k", "3")).stderr
    assert (await ask("get", "k")).status != 0
