"""grpcio as users find it installed: the stubs in `proto`, and reflection at a node and at a proxy."""

import re
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
import trio
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from clientctl.etcd3 import etcdrpc
from raftd.testing import Cluster
from tests.support.tls.client_ports import MASTERS, programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa

MANUAL = (Path(__file__).parents[3] / "docs/guides/stubs.md").read_text()


def test_the_example_of_the_manual(capsys):
    (program,) = re.findall(r"^## grpcio$.*?^```python\n(.+?)^```$", MANUAL, re.MULTILINE | re.DOTALL)
    assert len([line for line in program.splitlines() if line]) <= 10
    with Cluster() as cluster:
        exec(program.replace("127.0.0.1:2379", cluster.endpoint), {})
        leader = cluster.client().status(cluster.endpoint).leader
    assert capsys.readouterr().out == f"b'hello'\nleader {leader}\n"


def test_etcdrpc_has_the_stubs_of_python_etcd3():
    with Cluster() as cluster, grpc.insecure_channel(cluster.endpoint) as channel:
        assert etcdrpc.KVStub(channel).Put(etcdrpc.PutRequest(key=b"a")).header.revision == 2
        assert etcdrpc.AuthStub(channel).UserList(etcdrpc.AuthUserListRequest()).users == []
    assert not hasattr(etcdrpc, "NoSuchStub")


@pytest.mark.slow
def test_no_program_imports_grpcio():
    modules = (
        "raftd.lifecycle.startup, proxyd.server, clientctl.main, clientctl.sync, clientctl.etcd3, bench.main"
    )
    subprocess.run(
        [sys.executable, "-c", f"import sys, {modules}; sys.exit('grpc' in sys.modules)"], check=True
    )


def call_by_reflection(port):
    files = port.tls("client")
    pems = (Path(it).read_bytes() for it in (files.cacert, files.key, files.cert))
    with grpc.secure_channel(port.address, grpc.ssl_channel_credentials(*pems)) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        services = {name: pool.FindServiceByName(name) for name in database.get_services()}
        assert {"raftd.table.LeaderTable", "v3lockpb.Lock", "grpc.reflection.v1.ServerReflection"} < set(
            services
        )
        fresh = ProtoReflectionDescriptorDatabase(channel)
        assert fresh.FindFileContainingSymbol("etcdserverpb.KV.Put").package == "etcdserverpb"
        for find in (database.FindFileContainingSymbol, database.FindFileByName):
            with pytest.raises(KeyError):
                find("nothing\0")
        put = services["etcdserverpb.KV"].methods_by_name["Put"]
        reply = channel.unary_unary("/etcdserverpb.KV/Put")(
            GetMessageClass(put.input_type)(key=b"a").SerializeToString()
        )
        assert GetMessageClass(put.output_type).FromString(reply).header.revision == 2


@programs
async def test_a_client_without_proto_files_calls_by_reflection(program, tmp_path):
    made = EtcdCa(tmp_path, TOOLS["cfssl"])
    made.issue("client", MASTERS)
    async with serving(program, made) as port:
        await trio.to_thread.run_sync(call_by_reflection, port)
