"""Links between nodes over real gRPC on loopback: what arrives where, and who is refused."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from raftd import config
from raftd.core.messages import (
    AppendEntries,
    Entry,
    EntryKind,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
)
from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.peers.bootstrap import BootstrapHandshake
from raftd.peers.codec import encode
from raftd.peers.links import PeerIdentity, PeerLinks, Plane
from raftd.services.peer import MemberParts, PeerService
from raftd.serving.transport.grpc_server import serve
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import peer_pb2
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.stream import StreamEnded
from raftd.store import Member
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.interpreted

CLUSTER = 77
PEER = peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name


class FakeNode:
    """Stands in for the node: keeps what the links deliver."""

    def __init__(self) -> None:
        self.heard: list[tuple[int, Message]] = []
        self.broken: list[int] = []
        self.restored: list[int] = []
        self.news = trio.Event()

    def receive(self, sender: int, messages: Sequence[Message]) -> None:
        self.heard.extend((sender, message) for message in messages)
        self.tell()

    def lose(self, peer: int) -> None:
        self.broken.append(peer)
        self.tell()

    def tell(self) -> None:
        news, self.news = self.news, trio.Event()
        news.set()

    async def until_heard(self, count: int) -> None:
        with trio.fail_after(BOUND_S):
            while len(self.heard) < count:
                await self.news.wait()


class Peer:
    """One node's links, served on a free port."""

    def __init__(self, node_id: int, cluster_id: int = CLUSTER) -> None:
        self.node_id = node_id
        self.node = FakeNode()
        self.identity = PeerIdentity(node_id, cluster_id)
        self.links: PeerLinks
        me = Member(node_id, f"n{node_id}", ("http://p:1",), ("http://c:1",))
        self.service = PeerService(BootstrapHandshake("token", me, {me.name: "http://p:1"}))

    def join(self, addresses: dict[int, str]) -> None:
        self.links = PeerLinks(
            self.identity, addresses, self.node.receive, self.node.lose, self.node.restored.append
        )
        self.service.parts = MemberParts(self.links, *[None] * 7)

    async def say_until_heard(self, to: Peer, message: Message) -> None:
        """Raft repeats what is lost while streams come up; so does this."""
        with trio.fail_after(BOUND_S):
            while (self.node_id, message) not in to.node.heard:
                self.links.send([Envelope(to.node_id, message)])
                with trio.move_on_after(0.05):
                    await to.node.news.wait()


@asynccontextmanager
async def linked(*peers: Peer) -> AsyncIterator[dict[int, str]]:
    """All of them serving and dialling each other; yields their addresses."""
    async with trio.open_nursery() as nursery:
        addresses = {}
        for peer in peers:
            (port,) = await nursery.start(serve, ["127.0.0.1:0"], [peer.service.service()])
            addresses[peer.node_id] = f"127.0.0.1:{port}"
        for peer in peers:
            peer.join({node_id: address for node_id, address in addresses.items() if node_id != peer.node_id})
            nursery.start_soon(peer.links.run)
        yield addresses
        nursery.cancel_scope.cancel()


async def test_questions_and_answers_arrive() -> None:
    one, two = Peer(1), Peer(2)
    async with linked(one, two):
        await one.say_until_heard(two, Heartbeat(3, 9, 1))
        two.links.send([Envelope(1, HeartbeatReply(3, 1))])
        await one.node.until_heard(1)
        assert one.node.heard == [(2, HeartbeatReply(3, 1))]


async def test_a_peer_that_has_moved_is_reached_by_the_streams_that_it_dials() -> None:
    """Nobody may know its new address before a leader is elected, which may need its vote."""
    one, two = Peer(1), Peer(2)
    async with trio.open_nursery() as nursery:
        (port,) = await nursery.start(serve, ["127.0.0.1:0"], [one.service.service()])
        one.join({2: "127.0.0.1:1"})
        two.join({1: f"127.0.0.1:{port}"})
        nursery.start_soon(one.links.run)
        nursery.start_soon(two.links.run)
        for message in (RequestVote(5, 1, 0, False, False), AppendEntries(5, 0, 0, 0, ())):
            await one.say_until_heard(two, message)
        # A leader must tell a peer with an older disk so, before it catches that peer up on any stream.
        assert one.node.restored == [2]
        nursery.cancel_scope.cancel()


async def test_a_redialled_data_stream_is_reported_although_the_control_stream_has_stayed() -> None:
    """The entries on the old one may be lost."""
    one, two = Peer(1), Peer(2)
    async with linked(one, two):
        ours, theirs = one.links._peers[2], two.links._peers[1]
        await until(lambda: all(len(it.dialled) == len(it.accepted) == len(Plane) for it in (ours, theirs)))
        old, reports = ours.dialled[Plane.DATA], len(one.node.restored)
        theirs.accepted[Plane.DATA].end(errors.NO_LEADER.status())
        await until(lambda: ours.dialled.get(Plane.DATA) not in (None, old))
        # Meanwhile, entries have used the stream that the peer has dialled.
        assert one.node.restored[reports:] == [2, 2]


async def test_two_nodes_with_one_identity_are_noticed() -> None:
    """Such as a copied machine beside its original. Each gets the replies to its own requests."""
    one, two, copied = Peer(1), Peer(2), Peer(2)
    with capture_logs() as logs:
        async with linked(one, two) as addresses, trio.open_nursery() as nursery:
            await two.say_until_heard(one, RequestVote(5, 1, 0, False, False))
            await until(lambda: one.links.connected()[2])
            copied.join({1: addresses[1]})
            nursery.start_soon(copied.links.run)
            for number, asker in enumerate((copied, two, copied, two), 1):
                await asker.say_until_heard(one, Heartbeat(5, 0, number))
                assert not one.links.running_twice() or number > 1
                one.links.send([Envelope(2, HeartbeatReply(5, number))])
                await asker.node.until_heard((number + 1) // 2)
            await until(
                lambda: two.links.send([Envelope(1, Heartbeat(5, 0, 0))]) or one.links.running_twice()
            )
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await until(lambda: not one.links.running_twice() and one.links.connected()[2])
    assert [it for it in logs if "two nodes" in it["event"]]


async def test_entries_arrive_in_order() -> None:
    one, two = Peer(1), Peer(2)
    async with linked(one, two):
        first = AppendEntries(3, 0, 0, 0, (Entry(1, 3, EntryKind.NOOP, b""),))
        await one.say_until_heard(two, first)
        heard = len(two.node.heard)
        sent = [
            AppendEntries(3, index, 3, 0, (Entry(index + 1, 3, EntryKind.COMMANDS, b"x" * 50_000),))
            for index in range(1, 20)
        ]
        one.links.send([Envelope(2, message) for message in sent])
        await two.node.until_heard(heard + len(sent))
        assert [message for _, message in two.node.heard[heard:]] == sent


async def test_a_broken_stream_is_reported() -> None:
    """The end of the control stream from a peer: fast failover begins here."""
    one, two = Peer(1), Peer(2)
    async with trio.open_nursery() as nursery:
        (port,) = await nursery.start(serve, ["127.0.0.1:0"], [one.service.service()])
        one.join({2: "127.0.0.1:1"})
        two.join({1: f"127.0.0.1:{port}"})
        async with trio.open_nursery() as second:
            second.start_soon(two.links.run)
            await two.say_until_heard(one, Heartbeat(1, 0, 0))
            second.cancel_scope.cancel()
        with trio.fail_after(BOUND_S):
            while one.node.broken != [2]:
                await one.node.news.wait()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("metadata", "reason"),
    [
        ({}, "missing the metadata"),
        ({"cluster": "78"}, "cluster ID mismatch"),
        ({"receiver": "3"}, "this is node 1, not 3"),
        ({"sender": "9"}, "node 9 is not a member"),
        ({"format": "1"}, "the versions are incompatible"),
    ],
)
async def test_unknown_nodes_are_refused_and_counted(metadata: dict[str, str], reason: str) -> None:
    """Messages from a node of another cluster reach no core (hazard 43)."""
    one, two = Peer(1), Peer(2)
    named = (
        {"cluster": str(CLUSTER), "sender": "2", "receiver": "1", "format": str(config.PEER_FORMAT)}
        | metadata
        if metadata
        else {}
    )
    async with linked(one, two) as addresses, connect(addresses[1], isolated=True) as channel:
        for plane in ("Control", "Data"):
            before = one.links.counters["peer_streams_refused"]
            sent = {f"raftd-{key}": value for key, value in named.items()}
            async with channel.stream(PEER[plane], metadata=sent) as stream:
                await stream.send(peer_pb2.Batch(messages=b"noise"))
                with pytest.raises(Status, match=reason) as refused, trio.fail_after(BOUND_S):
                    await stream.receive_all()
            assert refused.value.code == errors.FAILED_PRECONDITION
            assert one.links.counters["peer_streams_refused"] == before + 1
        assert not [message for _, message in one.node.heard if message.term == 99]


async def test_a_malformed_message_is_dropped_and_counted() -> None:
    """Hazard 28. The stream continues."""
    one, two = Peer(1), Peer(2)
    named = {
        "raftd-cluster": str(CLUSTER),
        "raftd-sender": "2",
        "raftd-receiver": "1",
        "raftd-format": str(config.PEER_FORMAT),
        "raftd-payload": str(PAYLOAD_FORMAT),
    }
    async with linked(one, two) as addresses, connect(addresses[1], isolated=True) as channel:
        async with channel.stream(PEER["Control"], metadata=named) as stream:
            await stream.send(peer_pb2.Batch(messages=b"noise"))
            await stream.send(peer_pb2.Batch.FromString(encode([RequestVote(5, 1, 0, False, False)])))
            await one.node.until_heard(1)
    assert one.node.heard == [(2, RequestVote(5, 1, 0, False, False))]
    assert one.links.counters["peer_messages_malformed"] == 1


async def test_a_peer_that_has_not_formed_its_cluster_is_not_there_yet() -> None:
    one = Peer(1)
    async with trio.open_nursery() as nursery:
        (port,) = await nursery.start(serve, ["127.0.0.1:0"], [one.service.service()])
        async with connect(f"127.0.0.1:{port}") as channel:
            async with channel.stream(PEER["Control"]) as stream:
                with (
                    pytest.raises((Status, StreamEnded), match="not formed") as refused,
                    trio.fail_after(BOUND_S),
                ):
                    await stream.receive_all()
        assert isinstance(refused.value, Status)
        assert refused.value.code == errors.UNAVAILABLE
        nursery.cancel_scope.cancel()
