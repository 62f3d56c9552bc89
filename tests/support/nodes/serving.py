"""Whole raftd servers in the test's process: `raftd.lifecycle`, real gRPC on loopback, real LMDB.

The test sees inside: each member's `Server` with its node, whose outgoing messages it may hold
back by kind.
"""

import random
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from inspect import isfunction
from pathlib import Path
from typing import Any

import pytest
import trio
from google.protobuf.descriptor import MethodDescriptor

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd import config
from raftd.core.messages import Envelope
from raftd.core.raft import Raft
from raftd.lifecycle import startup
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import Channel, connect
from raftd.store import StoreRefused
from tests.support.methods import KV
from tests.support.waiting import BOUND_S, ELECTION_TIMEOUT_MS, until

SHORT_PAUSES = {
    "raftd.peers.bootstrap.RETRY_S": 0.02,
    "raftd.peers.joining.INTERVAL_S": 0.1,
    "raftd.duties.member_changes.PROMOTION_CHECK_S": 0.05,
}
"""Pauses between retries, shortened so that members join sooner."""
FAST = {"heartbeat_interval_ms": 20, "election_timeout_ms": 200}
"""The timers for a test that waits for an election timeout to pass."""
FIRST_ELECTION_TICKS = (2, 20)
"""The range of a starting member's wait between two PreVotes."""


class Process(Daemon):
    """The process that a server runs in."""

    def __init__(self) -> None:
        super().__init__({})
        self.is_ready = trio.Event()
        """It serves clients; to systemd it is ready before the cluster has formed."""
        self.told: list[str] = []

    def status(self, line: str) -> None:
        self.told.append(line)

    def ready(self) -> None:
        if not self.told[-1].startswith(("forming", "joining")):
            self.is_ready.set()
        self.told.append("ready")


class Member:
    """One member: its configuration, and its server while it runs."""

    def __init__(self, configuration: NodeConfiguration) -> None:
        self.configuration = configuration
        self.process = Process()
        self.server: startup.Server
        self.channel: Channel
        self.ended = trio.Event()
        self.status: int | None = None
        self.refusal: StoreRefused | None = None
        self.may_be_refused = False
        self.kept_back: set[type] = set()
        """Messages of these kinds do not leave this node."""

    @property
    def node(self) -> Node:
        return self.server.node

    @property
    def address(self) -> str:
        return self.configuration.client_urls[0].removeprefix("http://")

    async def call(
        self,
        method: MethodDescriptor | str,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
    ) -> Any:
        return await self.channel.unary(
            method, request, timeout=timeout or BOUND_S, metadata=metadata, raw=raw, wait_for_ready=True
        )

    async def put(self, key: bytes, value: bytes, **options: Any) -> rpc_pb2.PutResponse:
        reply: rpc_pb2.PutResponse = await self.call(
            KV["Put"], rpc_pb2.PutRequest(key=key, value=value), **options
        )
        return reply

    async def get(self, key: bytes, *, serializable: bool = False, **options: Any) -> bytes | None:
        request = rpc_pb2.RangeRequest(key=key, serializable=serializable)
        reply: rpc_pb2.RangeResponse = await self.call(KV["Range"], request, **options)
        return reply.kvs[0].value if reply.kvs else None

    async def flush_tables(self) -> None:
        """Wait until everything applied on this member is flushed."""
        await run_read(self.node.read, Read(read_nothing, needs_flush=True))

    async def stop(self) -> None:
        """As SIGTERM does."""
        self.process.shutdown_requested.set()
        await self.ended.wait()

    def hear(self, links: Any) -> None:
        """Insert this member's message filter between its node and its links."""
        send = links.send

        def filtered(envelopes: Sequence[Envelope]) -> None:
            send([it for it in envelopes if type(it.message) not in self.kept_back])

        links.send = filtered


class Members:
    def __init__(self, nursery: trio.Nursery, members: Sequence[Member]) -> None:
        self.all = list(members)
        self._nursery = nursery

    def start(self, member: Member) -> None:
        """For the first time or again."""
        member.process, member.ended = Process(), trio.Event()
        self._nursery.start_soon(self._run, member)

    async def _run(self, member: Member) -> None:
        async with connect(member.address, isolated=True) as member.channel:
            try:
                member.status = await startup.run(member.configuration, member.process)
            except Exception as error:
                while isinstance(error, ExceptionGroup):
                    error = error.exceptions[0]
                if not (member.may_be_refused and isinstance(error, StoreRefused)):
                    raise
                member.refusal = error
        member.ended.set()

    async def leader(self) -> Member:
        """Wait until all running members agree on a leader."""
        running = [member for member in self.all if not member.process.shutdown_requested.is_set()]
        await until(
            lambda: (
                len({it.node.soft_state.leader for it in running}) == 1
                and any(member.node.is_leader for member in running)
            )
        )
        return next(member for member in running if member.node.is_leader)

    async def followers(self) -> list[Member]:
        leader = await self.leader()
        return [member for member in self.all if member is not leader]

    async def register_sessions(self) -> None:
        """Have each member register its session, by a write that changes nothing, and learn of them all."""
        for member in self.all:
            await member.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"absent"))
        index = max(it.node.commit_index for it in self.all)
        await until(lambda: all(it.node.commit_index >= index for it in self.all))


class _Watched(startup.Server):
    """Registers itself with its `Member`."""

    members: Mapping[str, Member]

    def __init__(self, configuration: NodeConfiguration, *arguments: Any) -> None:
        super().__init__(configuration, *arguments)
        member = self.members[configuration.name]
        member.server = self
        if isfunction(Raft.tick):  # the methods of compiled classes cannot be replaced
            member.hear(self.core.links)
            _hasten_first_election(self.node.raft)


def _hasten_first_election(raft: Raft) -> None:
    """Let a member that has just started ask for PreVotes soon, instead of after the long election timeout.
    That ends with the first real vote or leader that it learns of."""
    tick, first_term = raft.tick, raft.term

    def hastened(ticks: int) -> None:
        tick(ticks)
        if raft.leader is not None or raft.term > first_term:
            del raft.tick
        elif raft._role.deadline > raft._replica.now + max(FIRST_ELECTION_TICKS):
            raft._role.deadline = raft._replica.now + random.randint(*FIRST_ELECTION_TICKS)

    raft.tick = hastened


def configurations(directory: Path, ports: PortGuard, count: int, **options: Any) -> list[NodeConfiguration]:
    names = [f"n{number + 1}" for number in range(count)]
    peer_urls = [f"http://127.0.0.1:{ports.take_free()}" for _ in names]
    return [
        NodeConfiguration(
            name=name,
            data_dir=directory / name,
            listen_client_urls=(f"http://127.0.0.1:{ports.take_free()}",),
            listen_peer_urls=(peer_url,),
            initial_cluster=tuple(zip(names, peer_urls, strict=True)),
            **{"election_timeout_ms": ELECTION_TIMEOUT_MS, **options},
        )
        for name, peer_url in zip(names, peer_urls, strict=True)
    ]


@asynccontextmanager
async def serving(
    directory: Path, count: int, *, started: int | None = None, **options: Any
) -> AsyncIterator[Members]:
    """A cluster of `count` members. The first `started` (by default all) are running, serve and know a
    leader."""
    ports = PortGuard()
    members = [Member(configuration) for configuration in configurations(directory, ports, count, **options)]
    _Watched.members = {it.configuration.name: it for it in members}
    patch = pytest.MonkeyPatch()
    patch.setattr(startup, "Server", _Watched)
    for name, seconds in SHORT_PAUSES.items():
        patch.setattr(name, seconds)
    try:
        async with trio.open_nursery() as nursery:
            made = Members(nursery, members)
            for member in members[:started]:
                made.start(member)
            if started is None:
                with trio.fail_after(BOUND_S):
                    for member in members:
                        await member.process.is_ready.wait()
                    await made.leader()
            yield made
            # All members stop at once, so the leader must not wait for a successor.
            for name in ("server.HANDOVER_S", "client_ports.WATCH_HANDOVER_S"):
                patch.setattr(f"raftd.lifecycle.{name}", 0.0)
            patch.setattr(config, "SHUTDOWN_SETTLE_S", 0.0)
            for member in members[:started]:
                member.kept_back.clear()
                member.process.shutdown_requested.set()
    finally:
        patch.undo()
        ports.close()


@asynccontextmanager
async def proxy_of(members: Members) -> AsyncIterator[str]:
    daemon = Daemon({})
    endpoints = ",".join(member.address for member in members.all)
    configuration = load(
        ProxyConfiguration, "proxyd", "0", "", ["--endpoints", endpoints, "--listen-addr", "127.0.0.1:0"], {}
    )
    async with trio.open_nursery() as nursery:
        yield f"127.0.0.1:{await nursery.start(proxyd.run, configuration, daemon)}"
        daemon.shutdown_requested.set()
