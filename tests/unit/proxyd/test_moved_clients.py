"""Each stock client that a proxy may move keeps its stream, and makes its next calls on a new connection.

A user agent needs a test here before it is moved. `test_siblings.py` has our library and JSON clients.
"""

import subprocess
from functools import partial

import grpc
import pytest
import trio

from proto import rpc_pb2_grpc
from raftd.serving.transport.balancer import Balancer
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.settings.networks import parse_networks
from tests.support.nodes.via import a_server
from tests.support.processes.nginx import BEHIND_NGINX
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.needs("nginx")
MOVES = 5


@pytest.fixture
def balancer(monkeypatch):
    balancer = Balancer(parse_networks(BEHIND_NGINX[1]))
    monkeypatch.setattr("proxyd.server.Balancer", lambda networks: balancer)
    return balancer


async def test_grpcio(tmp_path, balancer):
    async with a_server(tmp_path, "nginx") as (address, _):
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            events = rpc_pb2_grpc.WatchStub(channel).Watch(
                iter([rpc.WatchRequest(create_request={"key": b"k"})]), timeout=BOUND_S
            )
            assert (await trio.to_thread.run_sync(next, events)).created

            def put():
                reply = rpc_pb2_grpc.KVStub(channel).Put(rpc.PutRequest(key=b"k"), timeout=BOUND_S)
                assert next(events).events[0].kv.mod_revision == reply.header.revision

            moved = set()
            while len(moved) < MOVES:
                moved |= balancer.hand_back(1, trio.current_time())
                await trio.to_thread.run_sync(put)


@pytest.mark.needs("etcdctl")
async def test_go(tmp_path, balancer):
    """A lock's holder has a stream of keepalives, and releases the lock by a write that it never retries."""
    async with a_server(tmp_path, "nginx") as (address, _):
        for _ in range(MOVES):
            await until(lambda: not balancer.connections)
            async with trio.open_nursery() as nursery:
                argv = [
                    "etcdctl",
                    f"--endpoints={address}",
                    f"--dial-timeout={BOUND_S}s",
                    "lock",
                    "name",
                    "--ttl=3600",
                    "--",
                    "sh",
                    "-c",
                ]
                script = f"echo held; until rm {tmp_path}/moved 2>&-; do sleep 0.02; done"
                process = await nursery.start(
                    partial(trio.run_process, [*argv, script], stdout=subprocess.PIPE)
                )
                with trio.fail_after(BOUND_S):
                    assert await process.stdout.receive_some() == b"held\n"
                assert balancer.hand_back(1, trio.current_time())
                await trio.Path(tmp_path / "moved").touch()
