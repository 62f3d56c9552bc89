"""Other implementations of HTTP/2 keep one connection busy, at a node and at a proxy."""

import sys
from pathlib import Path

import pytest

from raftd.shared.pb.rpc_pb2 import PutRequest
from tests.support.processes.cluster import lasting_cluster
from tests.support.processes.commands import run
from tests.unit.http2.wire import message

pytestmark = [
    pytest.mark.processes,
    pytest.mark.parametrize("server", ["p1", "n1"]),
]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with lasting_cluster(tmp_path_factory.mktemp("secured"), tls=True) as running:
        yield running


@pytest.fixture(scope="module")
def go_cache(tmp_path_factory):
    return {"GOCACHE": str(tmp_path_factory.mktemp("go")), "GO111MODULE": "off", "GOFLAGS": ""}


async def check_program(cluster, server, *program, environ=None):
    tls = cluster.record.tls
    ended = await run(*program, cluster.address(server), tls.cacert, tls.cert, tls.key, environ=environ)
    assert (ended.status, ended.stdout) == (0, "200 events on 1 connection\n"), ended


@pytest.mark.needs("go")
async def test_net_http(secured, server, go_cache):
    source = str(Path(__file__).with_name("net_http.go"))
    await check_program(secured, server, "go", "run", source, environ=go_cache)


async def test_grpclib(secured, server):
    await check_program(secured, server, sys.executable, str(Path(__file__).with_name("python_grpclib.py")))


@pytest.mark.needs("h2load")
@pytest.mark.parametrize(("size", "count"), [(10, 1000), (200_000, 20)])
async def test_nghttp2(cluster, server, tmp_path, size, count):
    """h2load has no client certificates, so this is plaintext."""
    key = f"nghttp2/{server}/{size}"
    (tmp_path / "put").write_bytes(
        message(PutRequest(key=key.encode(), value=bytes(size)).SerializeToString())
    )
    await cluster.until_serving()
    ended = await run(
        *("h2load", "--clients=1", f"--requests={count}", "--max-concurrent-streams=10", "--window-bits=16"),
        *(f"--data={tmp_path / 'put'}", "--header=content-type: application/grpc", "--header=te: trailers"),
        f"http://{cluster.address(server)}/etcdserverpb.KV/Put",
    )
    assert f"{count} succeeded" in ended.stdout, ended
    async with cluster.client(server) as client:
        assert (await client.get(key)).kvs[0].version == count
