"""A cluster is restored from a backup, on the same addresses, while clients watch it directly and through
a proxy. They have seen revisions that the backup lacks."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import Channel, connect
from tests.support.methods import KV, WATCH
from tests.support.nodes.serving import Process
from tests.support.waiting import BOUND_S

SNAPSHOT = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Snapshot"]


async def put(address: str, value: bytes) -> int:
    async with connect(address, isolated=True) as channel:
        request = rpc_pb2.PutRequest(key=b"k", value=value)
        reply: rpc_pb2.PutResponse = await channel.unary(
            KV["Put"], request, timeout=BOUND_S, wait_for_ready=True
        )
        return reply.header.revision


async def save(address: str, path: Path) -> None:
    async with connect(address, isolated=True) as channel:
        async with channel.stream(SNAPSHOT, rpc_pb2.SnapshotRequest()) as stream:
            remaining = 1
            with path.open("wb") as file:
                while remaining:
                    for part in await stream.receive_all():
                        file.write(part.blob)
                        remaining = part.remaining_bytes


async def until_notified(address: str, start_revision: int) -> rpc_pb2.WatchResponse:
    """As a stock client does: ask until somebody answers, and continue where the last watch broke off."""
    with trio.fail_after(BOUND_S):
        while True:
            try:
                async with connect(address, isolated=True) as channel:
                    return await _told(channel, start_revision)
            except Status as status:
                if status.code != UNAVAILABLE:
                    raise
            await trio.sleep(0.01)


async def _told(channel: Channel, start_revision: int) -> rpc_pb2.WatchResponse:
    create = rpc_pb2.WatchCreateRequest(key=b"k", start_revision=start_revision)
    async with channel.stream(WATCH) as stream:
        await stream.send(rpc_pb2.WatchRequest(create_request=create))
        while True:
            for reply in await stream.receive_all():
                if not reply.created:
                    assert isinstance(reply, rpc_pb2.WatchResponse)
                    return reply


@asynccontextmanager
async def node(flags: Sequence[str]) -> AsyncIterator[None]:
    process = Process()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(raftd.run, load(NodeConfiguration, "raftd", "0", "", flags, {}), process)
        with trio.fail_after(BOUND_S):
            await process.is_ready.wait()
        yield
        process.shutdown_requested.set()


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("bump", [0, 1000])
async def test_a_watcher_is_notified_of_a_restore(tmp_path: Path, bump: int) -> None:
    """With a bump also once there are as many new revisions as there were before."""
    ports = PortGuard()
    client, peer = (f"http://127.0.0.1:{ports.take_free()}" for _ in range(2))
    direct = client.removeprefix("http://")
    flags = ["--listen-client-urls", client, "--listen-peer-urls", peer, "--data-dir"]
    daemon = Daemon({})
    try:
        async with trio.open_nursery() as nursery:
            async with node([*flags, str(tmp_path / "before")]):
                arguments = ["--endpoints", client, "--listen-addr", "127.0.0.1:0"]
                configuration = load(ProxyConfiguration, "proxyd", "0", "", arguments, {})
                port = await nursery.start(proxyd.run, configuration, daemon)
                proxy = f"127.0.0.1:{port}"
                await put(proxy, b"saved")
                await save(direct, tmp_path / "backup")
                seen = [await put(proxy, b"lost") for _ in range(5)][-1]
            restore = [
                f"--restore={tmp_path / 'backup'}",
                f"--bump-revision={bump}",
                f"--mark-compacted={bump > 0}",
            ]
            async with node([*flags, str(tmp_path / "after"), *restore]):
                for address in (direct, proxy):
                    told = await until_notified(address, seen + 1)
                    assert told.canceled
                    assert told.compact_revision == (1002 if bump else 3)
                revisions = [await put(address, b"new") for address in (proxy, direct) * 5]
                assert revisions == list(range(told.compact_revision + bool(bump), revisions[-1] + 1))
                for address in (direct, proxy):
                    told = await until_notified(address, seen + 1)
                    assert told.canceled == bool(bump)
                    # Who watches from now on is served.
                    assert (await until_notified(address, revisions[-1])).events
            daemon.shutdown_requested.set()
    finally:
        ports.close()
