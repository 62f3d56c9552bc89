"""A command waits only once for a first endpoint that is silent."""

import io

import pytest
import trio

from clientctl.cli.fast_start import call as blocking
from clientctl.connection import link
from clientctl.main import run
from raftd.shared.pb import rpc_pb2
from tests.clientctl.served import served
from tests.clientctl.servers import Node, Store
from tests.support.waiting import BOUND_S

SILENT = "127.0.0.1:1"


@pytest.mark.parametrize("line", ["put k v", "put k v -w json", "del k", "get k", "txn"])
async def test_the_full_client_begins_at_the_next_endpoint(monkeypatch, line):
    node = Node(Store())
    node.unary("Put", rpc_pb2.PutRequest(key=b"k"))
    dialled, dial = [], link.dial

    def time_out(address, timeout):
        dialled.append("{}:{}".format(*address))
        raise TimeoutError

    def record(address):
        dialled.append(address)
        return dial(working)

    monkeypatch.setattr(blocking.socket, "create_connection", time_out)
    monkeypatch.setattr(link, "dial", record)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"\nput k v\n\n\n")))
    async with served(node) as working:
        flags = [f"--endpoints={SILENT},{working}", f"--timeout={BOUND_S}", f"--dial-timeout={BOUND_S}"]
        assert await trio.to_thread.run_sync(run, [*flags, *line.split()]) == 0
    assert dialled == [SILENT, working]
