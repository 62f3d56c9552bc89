"""Programs use other etcd clients, and a package `proto` of their own, beside the packages of this project.

Each program is a process, because what a process has imported, it cannot forget.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import BOUND_S

OURS = """
import pickle
from clientctl.requests import put_request
from clientctl.sync import Client
from raftd.testing import Cluster
request = put_request("a", "1")
assert pickle.loads(pickle.dumps(request)) == request
"""
OLD_PATHS = """
import pickle
from proto import kv_pb2, rpc_pb2
from clientctl.requests import put_request
assert isinstance(put_request("a", "1"), rpc_pb2.PutRequest)
assert pickle.loads(b"cproto.rpc_pb2\\nPutRequest\\n.") is rpc_pb2.PutRequest
assert kv_pb2.Event(type=kv_pb2.Event.DELETE, kv=kv_pb2.KeyValue(key=b"k")).kv.key == b"k"
"""
HEALTH = """
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import Default
from raftd.shared.pb import health_pb2
file = FileDescriptorProto()
health_pb2.DESCRIPTOR.CopyToProto(file)
file.name = "health.proto"
Default().Add(file)
"""
"""A program with code of its own for gRPC's health checks."""
PYTHON = {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}


def run(folder: Path, program: str, **environment: str) -> None:
    (folder / "program.py").write_text(program)
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "program.py"],
        cwd=folder,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("theirs", "environment"),
    [
        ("import aetcd; aetcd.rpc.PutRequest(key=b'a')", {}),
        ("import aetcd; aetcd.rpc.PutRequest(key=b'a')", PYTHON),
        ("import etcd3; etcd3.etcdrpc.PutRequest(key=b'a')", PYTHON),
        (HEALTH, {}),
    ],
    ids=["aetcd", "aetcd in Python", "etcd3 in Python", "grpc_health"],
)
@pytest.mark.parametrize("are_we_first", [True, False])
@pytest.mark.slow
def test_other_clients(tmp_path: Path, theirs: str, environment: dict[str, str], are_we_first: bool) -> None:
    """All define etcd's messages, and protobuf has a pure Python implementation with checks of its own."""
    program = [OURS, theirs] if are_we_first else [theirs, OURS]
    run(tmp_path, "\n".join([*program, OLD_PATHS]), **environment)


@pytest.mark.parametrize("file", ["proto/rpc_pb2.py", "proto/errors.py", "proto/__init__.py", "proto.py"])
@pytest.mark.parametrize("are_we_first", [True, False])
@pytest.mark.slow
def test_a_proto_of_ones_own(tmp_path: Path, file: str, are_we_first: bool) -> None:
    (tmp_path / "proto").mkdir()
    (tmp_path / file).write_text("VISITS = 1")
    theirs = f"from {file.removesuffix('.py').removesuffix('/__init__').replace('/', '.')} import VISITS"
    run(tmp_path, "\n".join([OURS, theirs] if are_we_first else [theirs, OURS]))


def test_a_package_that_hides_the_old_paths(tmp_path: Path) -> None:
    """As proto-plus does in a checkout or an editable installation."""
    (tmp_path / "proto").mkdir()
    (tmp_path / "proto" / "__init__.py").write_text("class Message: pass")
    run(tmp_path, f"import clientctl, proto\n{OLD_PATHS}\nassert proto.Message")


def test_a_missing_module_of_theirs_stays_missing(tmp_path: Path) -> None:
    (tmp_path / "proto" / "marshal").mkdir(parents=True)
    (tmp_path / "proto" / "marshal" / "__init__.py").touch()
    program = "import clientctl.sync\ntry: import proto.marshal.errors\nexcept ImportError: pass\nelse: 1 / 0"
    run(tmp_path, program)
