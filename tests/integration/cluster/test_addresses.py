"""Addresses and environments in which etcd starts: Unix sockets, 0.0.0.0 with IPv6, a read-only root."""

import socket
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from clientctl.client import Client
from raftd.serving.transport.listener import AddressInUse, CannotListen, listen
from raftd.store.files import fence
from tests.support import http
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S


@pytest.fixture
def short_directory(tmp_path, monkeypatch):
    """A socket's path has at most 108 bytes, so the tests use relative ones."""
    monkeypatch.chdir(tmp_path)


async def test_clients_and_proxies_reach_a_node_at_a_unix_socket(tmp_path, short_directory):
    url = "unix://localhost:2379"
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind("localhost:2379")
    async with serving(tmp_path, 1, started=0) as members:
        (node,) = members.all
        node.configuration = replace(node.configuration, listen_client_urls=(url,))
        node.configuration.check()
        members.start(node)
        async with Client([url], timeout=BOUND_S) as client, client.watch("k") as watch:
            async with proxy_of(members) as address, Client([address], timeout=BOUND_S) as through_proxy:
                await through_proxy.put("k", "v")
            assert (await anext(watch)).kv.value == (await client.get("k")).kvs[0].value == b"v"
        with pytest.raises(AddressInUse):
            await listen(url)
        node.process.shutdown_requested.set()
    assert not await trio.Path("localhost:2379").exists()


async def test_a_file_that_is_no_socket_is_not_replaced(short_directory):
    await trio.Path("data").write_text("precious")
    with pytest.raises(CannotListen, match="not a socket"):
        await listen("unix://data")
    assert await trio.Path("data").read_text() == "precious"


async def test_all_ipv4_addresses_include_ipv6(monkeypatch):
    """The sockets are fakes: tests listen on loopback only."""
    bound = []

    class Unbound:
        def getsockname(self):
            return "", 1234

    async def bind(family, address, **_):
        bound.append((family, address[:2]))
        return Unbound()

    monkeypatch.setattr("raftd.serving.transport.listener._bind", bind)
    monkeypatch.setattr(trio, "SocketListener", lambda _: None)
    await listen("0.0.0.0:0")
    assert bound == [(socket.AF_INET, ("0.0.0.0", 0)), (socket.AF_INET6, ("::", 1234))]


async def test_clients_of_v2_are_not_told_that_their_key_is_absent(tmp_path):
    async with serving(tmp_path, 1) as members:
        for method in ("GET", "PUT"):
            answer = await http.get(members.all[0].address, "/v2/keys/lock", method=method)
            assert (answer.status, answer.text) == (404, "etcd's v2 API is not served; use a v3 client\n")


def test_no_writable_directory_is_needed_besides_the_data(monkeypatch):
    def no_directory():
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(fence.os, "access", lambda *_: False)
    monkeypatch.setattr(tempfile, "gettempdir", no_directory)
    assert fence.runtime_directory({}) == Path("/run")
