"""Maintains the streams between this node and its peers, and routes each message to one of them.

Each node dials each peer twice, with a control stream and a data stream on separate connections, so that
entries never delay a heartbeat. A request travels on a stream that its sender dialed, and the reply returns
on the same stream. If the stream is down or full, the message is dropped; Raft retransmits what matters.
"""

import contextlib
import math
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from itertools import cycle
from secrets import token_hex
from typing import Any, Final

import trio
from google.protobuf.message import DecodeError

from raftd import config
from raftd.core.messages import BULK, REPLIES, Envelope, Message
from raftd.kv.schema.log_entry import COMMANDS_FORMAT, PAYLOAD_FORMAT, PRUNING_FORMAT
from raftd.peers.codec import MalformedMessage, decode, decode_health_report, encode
from raftd.serving.transport.round_trips import measure_round_trips
from raftd.shared import errors
from raftd.shared.errors import NotConnected, Status
from raftd.shared.histogram import ROUND_TRIP_BOUNDS_S, Histogram
from raftd.shared.limits import CHECK_S, POLL_S
from raftd.shared.log import get_logger
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2, table_pb2
from raftd.shared.reasons import Reason
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import supervise
from raftd.shared.tls.handshake_errors import is_refusal
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.channel import Channel, connect, stream_alone
from raftd.shared.transport.client.connection import DialedStream
from raftd.shared.transport.client.path_probe import broken_paths, probe_path
from raftd.shared.transport.http2_stream import StreamMessages
from raftd.shared.transport.options import PEER_OPTIONS
from raftd.shared.transport.stream import MessageStream, StreamEnded
from raftd.store.store import BOOTSTRAP_INDEX

log = get_logger()

Dial = Callable[..., AbstractAsyncContextManager[Channel]]
"""Connects like `raftd.shared.transport.client.channel.connect`, with TLS if the cluster uses it."""
CONTROL_LEASES_MAX: Final = 100
"""This many keepalives fit into one packet, and so delay no heartbeat."""

_PROCESS_KEY = "raftd-process"
_MEMBERS_KEY = "raftd-members"
"""The index of the sender's latest membership entry."""

_ADDRESS_KEY = "raftd-address"
"""The sender's address. A member that was down while its current leader was added learns of that leader only
from a snapshot, and needs the address to fetch the snapshot."""

_PAYLOAD_KEY = "raftd-payload"
"""The newest entry format that the sender can read. If absent, it is `COMMANDS_FORMAT`."""

OLDEST_LEVEL: Final = PRUNING_FORMAT
"""The format in which entries are written. A peer that can read only older ones is refused."""

FORKS_LEVEL: Final = 8
"""If a cluster's stored format level is lower than this, the cluster may have been forced by a release that
kept the cluster id. A member that was left out then looks as if it had been removed."""

_PRIORITY_KEY = "raftd-priority"
"""The sender's --leader-priority. If absent, it is 0."""

_EXPECTED_KEY = "raftd-expected"
"""The `Expectation` of a stream's sender, in Base64. 0.5.0 sends none."""

_RUNS_TWICE_EVENT = (
    "two nodes appear to be running as the same member: stop the one that has a copy of the data directory"
)

_PEER_METHODS = peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name
COMMANDS = _PEER_METHODS["Commands"]


class Plane(StrEnum):
    """The two kinds of stream between peers. The values are the names of their gRPC methods."""

    CONTROL = "Control"
    DATA = "Data"


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """How this node identifies itself to its peers."""

    node_id: int
    cluster_id: int
    address: str = ""
    priority: int = 0


@dataclass(slots=True)
class PeerTraffic:
    """Counts the Raft messages exchanged with one peer."""

    sent_bytes: int = 0
    received_bytes: int = 0
    failures: int = 0
    """Messages that could not be sent."""
    round_trips: Histogram = field(default_factory=lambda: Histogram(ROUND_TRIP_BOUNDS_S))


@dataclass(slots=True, eq=False)
class _AcceptedStream:
    """An open stream that a peer has dialed. `process` is the random id of the peer's process."""

    plane: Plane
    call: Call
    process: str
    opened_at: float


@dataclass(slots=True)
class _Peer:
    """The streams to and from one peer. A stream is None while it is down."""

    node_id: int
    address: str
    name: str = ""
    former_address: str = ""
    """The address before the last membership change. It is tried too, because the new address may be wrong,
    and the correction would arrive over these links."""
    reached_address: str = ""
    """The address at which the peer was last reached."""
    announced_address: str = ""
    """The address that the peer announced; used only until a membership entry provides one."""
    dialled: dict[Plane, MessageStream] = field(default_factory=dict)
    """For each plane, the stream that this node has opened."""
    accepted: dict[Plane, MessageStream] = field(default_factory=dict)
    """For each plane, the stream of `all_accepted` that was opened or used last."""
    all_accepted: list[_AcceptedStream] = field(default_factory=list)
    """A plane has several streams if the peer's machine has crashed and left a stream behind, or has been
    cloned."""
    reversed_planes: set[Plane] = field(default_factory=set)
    """The planes on which the peer's last request came over the stream that this node dialed. That means that
    the peer has lost the stream that it dialed, even if this node has not seen that stream end."""
    runs_twice: bool = False
    """True while streams are open from two processes that have been seen to be alive at the same time."""
    channel: Channel | None = None
    """The data stream's channel. It also carries forwarded commands, which are bulk traffic."""
    control_channel: Channel | None = None
    data_stream: MessageStream | None = None
    """The stream that carries entries to the peer."""
    appeared: trio.Event = field(default_factory=trio.Event)
    """Set, and replaced, whenever the peer opens a stream to this node."""
    refusal: str | None = None
    """The peer's last reason for refusing this node, so that retries do not log it again."""
    scopes: set[trio.CancelScope] = field(default_factory=set)
    """Cancelled when the peer is removed or changes its address."""
    round_trip_s: float | None = None
    """None until it has been measured."""
    traffic: PeerTraffic = field(default_factory=PeerTraffic)
    priority: int = 0
    arrivals: int = 0
    """The number of times that the peer has connected."""
    payload_format: int | None = None
    """The newest entry format that the peer can read; None until it has connected."""

    @property
    def is_too_old(self) -> bool:
        return self.payload_format is not None and self.payload_format < OLDEST_LEVEL

    def note_alive(self, process: str) -> None:
        """Record a sign of life of one of the processes that claim to be this peer."""
        first_opened_at = {stream.process: stream.opened_at for stream in reversed(self.all_accepted)}
        own_opened_at = first_opened_at.get(process, math.inf)
        # The last messages of a crashed process may arrive just after the first messages of its successor.
        grace_began_at = current_time() - CHECK_S
        if not self.runs_twice and any(
            own_opened_at < opened_at < grace_began_at for opened_at in first_opened_at.values()
        ):
            self.runs_twice = True
            log.warning(_RUNS_TWICE_EVENT, member=self.name or f"{self.node_id:x}")

    @contextlib.contextmanager
    def while_known(self) -> Iterator[None]:
        """Cancel the block when the peer is removed or changes its address."""
        with trio.CancelScope() as scope:
            self.scopes.add(scope)
            try:
                yield
            finally:
                self.scopes.discard(scope)


class PeerLinks:
    """The streams to all peers.

    `receive(sender, messages)` is called with incoming messages, `broken(peer)` when a peer's control stream
    ends, and `restored(peer)` when a data stream to the peer opens. `admit(peer)` announces a peer whose
    membership entry this node does not have yet. `ahead(index)` announces that a peer has applied a later
    membership entry than this node has. `names` are the names in the peers' certificates. `configured` maps
    names to the addresses that this node was started with.
    """

    def __init__(
        self,
        identity: PeerIdentity,
        addresses: Mapping[int, str],
        receive: Callable[[int, Sequence[Message]], None],
        broken: Callable[[int], None],
        restored: Callable[[int], None],
        *,
        names: Mapping[int, str] | None = None,
        dial: Dial = connect,
        admit: Callable[[int], None] = lambda peer: None,
        ahead: Callable[[int], None] = lambda index: None,
        configured: Mapping[str, str] = frozendict(),
    ) -> None:
        self.counters: Counter[str] = Counter()
        self.on_health_report: Callable[[int, peer_pb2.HealthReport], None] = lambda sender, report: None
        self.expectation_of: Callable[[int], peer_pb2.Expectation] = lambda peer: peer_pb2.Expectation()
        self.is_caller_left_out: Callable[[int, peer_pb2.Expectation | None], bool] = _is_never_left_out
        """Called when a member of another cluster opens a stream, with that member's cluster id and
        expectation."""
        self._process_id = token_hex(8)
        """Lets the peers notice when two processes run as this member."""
        self.arrivals = 0
        """The number of times that a peer has connected."""
        self._identity = identity
        self._last_refusal_text: str | None = None
        self._dial = dial
        self._peers = {
            node_id: _Peer(node_id, address, (names or {}).get(node_id, ""))
            for node_id, address in sorted(addresses.items())
        }
        self._receive = receive
        self._on_stream_broken = broken
        self._on_stream_restored = restored
        self._admit = admit
        self._on_peer_ahead = ahead
        self._configured_addresses = configured
        self._members_index = 0
        """The index of the membership entry that `_peers` comes from."""
        self._format_level = COMMANDS_FORMAT
        self._removed_ids: frozenset[int] = frozenset()
        self._nursery: trio.Nursery | None = None
        self.is_removed = trio.Event()
        """Set when a peer reports that this node was removed from the cluster."""
        self.is_left_out = False
        """True if a recovery has left this node out. This node may then have writes that the new cluster
        lacks."""

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Send or drop each message; never waits."""
        batches: dict[tuple[int, bool, bool], list[Message]] = {}
        last_encoded_message: Message | None = None
        encoded = b""
        for to, message in envelopes:
            is_bulk, is_reply = isinstance(message, BULK), isinstance(message, REPLIES)
            if is_bulk and not is_reply:
                if message != last_encoded_message:  # most followers get the same message
                    last_encoded_message, encoded = message, encode([message])
                self._offer(to, is_bulk, is_reply, encoded, 1)
            else:
                batches.setdefault((to, is_bulk, is_reply), []).append(message)
        for (to, is_bulk, is_reply), messages in batches.items():
            self._offer(to, is_bulk, is_reply, encode(messages), len(messages))

    def send_health_report(self, to: int, report: peer_pb2.HealthReport, *, is_to_leader: bool) -> None:
        """Send or drop a health report, on the stream that heartbeats or their replies take."""
        self._offer(to, False, is_to_leader, peer_pb2.Batch(vitals=report).SerializeToString(), 0)

    def _offer(self, to: int, is_bulk: bool, is_reply: bool, encoded: bytes, message_count: int) -> None:
        peer = self._peers.get(to)
        if peer is None or peer.is_too_old:
            return  # a new or removed member, or a refused one
        plane = Plane.DATA if is_bulk else Plane.CONTROL
        prefers_accepted = is_reply and plane not in peer.reversed_planes
        preferred, fallback = (
            (peer.accepted, peer.dialled) if prefers_accepted else (peer.dialled, peer.accepted)
        )
        # A peer that has moved can dial this node before its new address is known.
        stream = preferred.get(plane) or fallback.get(plane)
        try:
            is_sent = stream is not None and stream.offer(encoded)
        except StreamEnded, Status:  # the stream's own task will notice too
            is_sent = False
        if is_sent:
            peer.traffic.sent_bytes += len(encoded)
        else:
            peer.traffic.failures += message_count
            self.counters["peer_messages_dropped"] += message_count

    @property
    def peers(self) -> list[int]:
        return list(self._peers)

    def connected(self) -> Mapping[int, bool]:
        """Return for each peer whether all its streams are open, in both directions."""
        return {
            peer.node_id: len(peer.dialled) == len(peer.accepted) == len(Plane)
            for peer in self._peers.values()
            if peer.address
        }

    def reaches(self, member: int) -> bool:
        """True if the control stream that this node dials to a peer is open."""
        return member in self._peers and Plane.CONTROL in self._peers[member].dialled

    def can_forward_to(self, member: int) -> bool:
        """True if the connection for forwarded writes is open."""
        return member in self._peers and self._peers[member].channel is not None

    def data_bytes_from(self, member: int) -> int:
        """Return the bytes that have arrived on the connection on which a peer sends its entries or its
        clients' writes."""
        if (peer := self._peers.get(member)) is None:
            return 0
        stream = (peer.dialled if Plane.DATA in peer.reversed_planes else peer.accepted).get(Plane.DATA)
        return stream.connection_bytes if isinstance(stream, StreamMessages) else 0

    def data_bytes_to(self, member: int) -> int:
        """Return a total that grows between two calls while a backlog of entries drains towards a peer."""
        peer = self._peers.get(member)
        stream = None if peer is None else peer.dialled.get(Plane.DATA)
        return stream.drained_bytes() if isinstance(stream, DialedStream) else 0

    def forwarded_bytes(self, member: int) -> int:
        """Return a total that grows between two calls while writes move to a peer, or their replies back."""
        peer = self._peers.get(member)
        stream = None if peer is None else peer.dialled.get(Plane.DATA)
        return stream.drained_bytes() + stream.connection_bytes if isinstance(stream, DialedStream) else 0

    def running_twice(self) -> list[int]:
        """Return the peers for which two processes are running."""
        return [peer.node_id for peer in self._peers.values() if peer.runs_twice]

    def traffic(self) -> dict[int, PeerTraffic]:
        return {peer.node_id: peer.traffic for peer in self._peers.values()}

    def round_trips_s(self) -> dict[int, float]:
        """Return the round trip to each peer that is connected and has been measured."""
        peers = [peer for peer in self._peers.values() if Plane.CONTROL in peer.dialled]
        return {peer.node_id: peer.round_trip_s for peer in peers if peer.round_trip_s is not None}

    def quorum_round_trip_s(self, leader: int | None, voters: Sequence[int]) -> float:
        """Return the network's share of a ReadIndex round on this node: the round trip to the leader or, on
        the leader, to a majority. It is 0 while unknown."""
        round_trips_s = self.round_trips_s()
        if leader != self._identity.node_id:
            return round_trips_s.get(leader or 0, 0.0)
        fastest_first = sorted([round_trips_s[voter] for voter in voters if voter in round_trips_s])
        followers_in_majority = len(voters) // 2
        return max(fastest_first[:followers_in_majority], default=0.0)

    def priorities(self) -> dict[int, int]:
        """Return each peer's last announced leader priority."""
        return {peer.node_id: peer.priority for peer in self._peers.values()}

    def arrivals_of(self, member: int) -> int:
        """Return how often a peer has connected."""
        return self._peers[member].arrivals

    def set_peers(
        self,
        addresses: Mapping[int, str],
        names: Mapping[int, str],
        members_index: int,
        removed: Iterable[int],
        payload_format: int = 0,
    ) -> None:
        """Set the peers to maintain streams to, according to the entry at `members_index`. Nodes in `removed`
        are refused with a notice of their removal. `payload_format` is the cluster's format level."""
        self._format_level = payload_format or COMMANDS_FORMAT
        self._members_index = members_index
        self._removed_ids = frozenset(removed)
        former_addresses: dict[int, str] = {}
        for node_id, peer in list(self._peers.items()):
            if addresses.get(node_id) != peer.address:
                former_addresses[node_id] = peer.reached_address or peer.former_address
                del self._peers[node_id]
                for scope in list(peer.scopes):
                    scope.cancel()
        for node_id, address in sorted(addresses.items()):
            if node_id not in self._peers:
                self._peers[node_id] = _Peer(
                    node_id, address, former_address=former_addresses.get(node_id, "")
                )
                self._start_dialling(self._peers[node_id])
            self._peers[node_id].name = names[node_id]

    @property
    def format_level(self) -> int:
        """The newest entry format that all members are known to read. A member that has not connected since
        this node started is assumed to be at the cluster's format level."""
        return min(
            [PAYLOAD_FORMAT, *[peer.payload_format or self._format_level for peer in self._peers.values()]]
        )

    async def run(self) -> None:
        """Maintain both streams to every peer, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                for peer in self._peers.values():
                    self._start_dialling(peer)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    def _start_dialling(self, peer: _Peer) -> None:
        if self._nursery is not None:
            for plane in Plane:
                self._nursery.start_soon(self._dial_while_known, peer, plane)

    async def _dial_while_known(self, peer: _Peer, plane: Plane) -> None:
        with peer.while_known():
            await supervise(partial(self._keep_dialling, peer, plane))

    async def _keep_dialling(self, peer: _Peer, plane: Plane) -> None:
        delay_s = POLL_S
        # If all members have moved at once, only the configuration has their addresses.
        addresses = (peer.address, peer.former_address, self._configured_addresses.get(peer.name, ""))
        for address in cycle(dict.fromkeys(filter(None, addresses))):
            stream: MessageStream | None = None
            try:
                async with self._dial(address, options=PEER_OPTIONS, isolated=True) as channel:
                    metadata = self._metadata(peer) | {
                        _EXPECTED_KEY: self._encoded_expectation(address, peer)
                    }
                    async with channel.stream(
                        _PEER_METHODS[plane.value], raw=True, metadata=metadata
                    ) as stream:
                        peer.dialled[plane] = stream
                        peer.reached_address = address
                        if plane is Plane.DATA:
                            peer.channel = channel
                            self._note_data_stream(peer)
                        else:
                            peer.control_channel = channel
                        await self._receive_replies(peer, stream, channel if plane is Plane.CONTROL else None)
            except (Status, StreamEnded) as error:
                self._note_refusal(peer, error)
            finally:
                peer.dialled.pop(plane, None)
                if plane is Plane.DATA:
                    peer.channel = None
                    self._note_data_stream(peer)
                else:
                    peer.control_channel = None
            has_answered = stream is not None and stream.received_bytes > 0
            delay_s = POLL_S if has_answered else min(2 * delay_s, CHECK_S)
            with trio.move_on_after(delay_s):
                await peer.appeared.wait()  # the peer has dialed this node, so redial at once

    async def _receive_replies(
        self, peer: _Peer, stream: MessageStream, ping_channel: Channel | None
    ) -> None:
        """Deliver a dialed stream's messages, and measure round trips on the channel `ping_channel`. Raises
        Status or StreamEnded."""
        failure: Exception = StreamEnded()
        async with trio.open_nursery() as nursery:
            if ping_channel is not None:
                store_round_trip = partial(setattr, peer, "round_trip_s")
                nursery.start_soon(
                    measure_round_trips, ping_channel.ping, store_round_trip, peer.traffic.round_trips.observe
                )
            try:
                await stream.pass_all(partial(self._deliver_replies, peer))
            except (Status, StreamEnded) as error:
                failure = error
            nursery.cancel_scope.cancel()
        raise failure

    def _note_data_stream(self, peer: _Peer) -> None:
        """Report when entries start to travel on another stream, which may be one that the peer has
        dialed."""
        stream = peer.dialled.get(Plane.DATA) or peer.accepted.get(Plane.DATA)
        if stream is not peer.data_stream:
            peer.data_stream = stream
            if stream is not None:
                self._on_stream_restored(peer.node_id)

    def _note_refusal(self, peer: _Peer, error: Status | StreamEnded) -> None:
        if isinstance(error, Status) and (error.code == errors.FAILED_PRECONDITION or is_refusal(error)):
            self.counters["peer_refusals_received"] += 1
            self.is_left_out |= error.reason is Reason.MEMBER_LEFT_OUT
            if self.is_left_out or error.reason is Reason.MEMBER_REMOVED:
                self.is_removed.set()
            if error.text != peer.refusal:
                peer.refusal = error.text
                log.warning(
                    "a peer refuses this node", peer=f"{peer.node_id:x}", name=peer.name, reason=error.text
                )

    def _metadata(self, peer: _Peer) -> dict[str, str]:
        return {
            "raftd-cluster": str(self._identity.cluster_id),
            "raftd-sender": str(self._identity.node_id),
            "raftd-receiver": str(peer.node_id),
            "raftd-format": str(config.PEER_FORMAT),
            _MEMBERS_KEY: str(self._members_index),
            _PAYLOAD_KEY: str(PAYLOAD_FORMAT),
            _PRIORITY_KEY: str(self._identity.priority),
            _PROCESS_KEY: self._process_id,
            _ADDRESS_KEY: self._identity.address,
        }

    def _encoded_expectation(self, address: str, peer: _Peer) -> str:
        expectation = self.expectation_of(peer.node_id)
        has_other_address = bool(peer.announced_address or peer.former_address)
        expectation.may_be_elsewhere = has_other_address and address != peer.announced_address
        return b64encode(expectation.SerializeToString()).decode()

    async def accept(self, plane: Plane, call: Call) -> None:
        """Serve a stream that a peer has dialed, until it ends. Raises Status for a non-member."""
        peer = self._check_sender(call, is_stream=True)
        stream = _AcceptedStream(plane, call, call.metadata.get(_PROCESS_KEY, ""), current_time())
        peer.announced_address = call.metadata.get(_ADDRESS_KEY, "")
        peer.all_accepted.append(stream)
        peer.accepted[plane] = call
        peer.reversed_planes.discard(plane)
        self._note_data_stream(peer)
        appeared, peer.appeared = peer.appeared, trio.Event()
        appeared.set()
        if plane is Plane.CONTROL:
            self.arrivals += 1
            peer.arrivals += 1
            priority = call.metadata.get(_PRIORITY_KEY, "")
            peer.priority = int(priority) if priority.removeprefix("-").isdecimal() else 0
            log.info("peer up", peer=f"{peer.node_id:x}", name=peer.name)
        try:
            with peer.while_known():
                await call.pass_all(partial(self._deliver_requests, peer, stream))
            self._check_sender(call)  # the peer may have been removed
        except StreamEnded:
            return
        finally:
            self._forget_accepted(peer, stream)

    def _forget_accepted(self, peer: _Peer, ended_stream: _AcceptedStream) -> None:
        peer.all_accepted.remove(ended_stream)
        peer.runs_twice &= len({stream.process for stream in peer.all_accepted}) > 1
        if peer.accepted.get(ended_stream.plane) is not ended_stream.call:
            return
        del peer.accepted[ended_stream.plane]
        for stream in peer.all_accepted:
            if stream.plane is ended_stream.plane:
                peer.accepted[ended_stream.plane] = stream.call
        self._note_data_stream(peer)
        if ended_stream.plane is Plane.CONTROL:
            log.info("peer down", peer=f"{peer.node_id:x}", name=peer.name)
            self._on_stream_broken(peer.node_id)

    def _check_sender(self, call: Call, *, is_stream: bool = False) -> _Peer:
        """Return the calling peer. Raises Status unless it is a member of this cluster and addresses this
        node."""
        metadata = call.metadata
        try:
            fields = {
                key: int(metadata.get(f"raftd-{key}", ""))
                for key in ("cluster", "sender", "receiver", "format")
            }
        except ValueError:
            raise self._refuse("the peer stream is missing the metadata that raftd nodes send") from None
        if fields["format"] != config.PEER_FORMAT:
            raise self._refuse(
                f"peer format {fields['format']} is not {config.PEER_FORMAT}: the versions are incompatible"
            )
        # After --force-new-cluster, a sender that was left out still has the former cluster id.
        if fields["sender"] in self._removed_ids:
            if fields["cluster"] != self._identity.cluster_id:
                raise self._refuse(_left_out_text(fields["sender"]), Reason.MEMBER_LEFT_OUT)
            raise self._refuse(removed_text(fields["sender"]), Reason.MEMBER_REMOVED)
        if fields["cluster"] != self._identity.cluster_id:
            if is_stream and self.is_caller_left_out(fields["cluster"], _expectation_in(metadata)):
                raise self._refuse(_left_out_text(fields["sender"]), Reason.MEMBER_LEFT_OUT)
            raise self._refuse(errors.CLUSTER_ID_MISMATCH.text)
        if fields["receiver"] != self._identity.node_id:
            raise self._refuse(
                f"this is node {self._identity.node_id:x}, not {fields['receiver']:x}: was its data wiped?"
            )
        members_index = metadata.get(_MEMBERS_KEY, "")
        peer = self._peer_for(fields["sender"], members_index)
        if call.identity is not None and peer.name and call.identity.name != peer.name:
            raise self._refuse(f"{call.identity} is not allowed to act as node {peer.name}")
        payload_format = metadata.get(_PAYLOAD_KEY, "")
        peer.payload_format = int(payload_format) if payload_format.isdecimal() else COMMANDS_FORMAT
        if peer.is_too_old:
            raise self._refuse(too_old_text(peer.name or f"{peer.node_id:x}"))
        peer.note_alive(metadata.get(_PROCESS_KEY, ""))
        if members_index.isdecimal() and int(members_index) > max(self._members_index, BOOTSTRAP_INDEX):
            self._on_peer_ahead(int(members_index))
        return peer

    def _peer_for(self, sender: int, members_index: str) -> _Peer:
        """Return the peer. A sender whose membership is newer than this node's is admitted too, or two
        members could refuse each other forever. Raises Status for a non-member."""
        peer = self._peers.get(sender)
        if peer is None:
            if not members_index.isdecimal() or int(members_index) <= self._members_index:
                raise self._refuse(f"node {sender:x} is not a member of this cluster")
            peer = self._peers[sender] = _Peer(sender, "")
            self._admit(sender)
        return peer

    def _refuse(self, text: str, reason: Reason | None = None) -> Status:
        self.counters["peer_streams_refused"] += 1
        if text != self._last_refusal_text:  # a refused node keeps redialing
            self._last_refusal_text = text
            log.warning("peer stream refused", reason=text)
        return Status(errors.FAILED_PRECONDITION, text, Outcome.NOT_DONE, reason=reason)

    def _deliver_replies(self, peer: _Peer, batches: Sequence[bytes]) -> None:
        """Deliver messages from a stream that this node dialed. They show that the peer no longer refuses
        this node."""
        peer.refusal = None
        self._deliver(peer, batches, is_dialled=True)

    def _deliver_requests(self, peer: _Peer, stream: _AcceptedStream, batches: Sequence[bytes]) -> None:
        """Deliver messages from a stream that a peer has dialed, and make their replies return on it."""
        if len(peer.all_accepted) > len(peer.accepted):
            peer.accepted[stream.plane] = stream.call
            peer.note_alive(stream.process)
        peer.reversed_planes.discard(stream.plane)
        self._deliver(peer, batches, is_dialled=False)

    def _deliver(self, peer: _Peer, batches: Sequence[bytes], *, is_dialled: bool) -> None:
        if peer.is_too_old:
            return  # this node refuses the peer's streams, but the peer still answers on this node's streams
        for batch in batches:
            peer.traffic.received_bytes += len(batch)
            try:
                if (report := decode_health_report(batch)) is not None:
                    self.on_health_report(peer.node_id, report)
                    continue
                messages = decode(batch)
            except MalformedMessage as malformed:
                self.counters["peer_messages_malformed"] += 1
                log.warning(
                    "malformed message dropped",
                    peer=f"{peer.node_id:x}",
                    name=peer.name,
                    reason=str(malformed),
                )
                continue
            if is_dialled and messages and not isinstance(messages[0], REPLIES):
                peer.reversed_planes.add(Plane.DATA if isinstance(messages[0], BULK) else Plane.CONTROL)
            self._receive(peer.node_id, messages)

    def commands(self, leader: int, metadata: dict[str, str]) -> AbstractAsyncContextManager[DialedStream]:
        """Open a session stream to the leader. Raises Status."""
        peer = self._peers.get(leader)
        if peer is None or peer.channel is None:
            raise NotConnected(*errors.LEADER_CHANGED, Outcome.NOT_DONE)
        return peer.channel.stream(COMMANDS, metadata=self._metadata(peer) | metadata)

    async def leases(
        self, leader: int, request: peer_pb2.LeasesRequest, deadline: float
    ) -> peer_pb2.LeasesReply:
        """Send keepalives or TTL queries to the leader. Raises Status."""
        # Prefer the control connection: until the leader has redialed a restarted member, the leader's
        # entries fill that member's data connection.
        plane = Plane.CONTROL if len(request.ids) <= CONTROL_LEASES_MAX else Plane.DATA
        reply: peer_pb2.LeasesReply = await self._call(leader, "Leases", request, deadline, plane)
        return reply

    async def change_members(
        self, leader: int, request: peer_pb2.MemberChange, deadline: float
    ) -> peer_pb2.MemberChangeReply:
        """Send a membership change to the leader. Raises Status."""
        reply: peer_pb2.MemberChangeReply = await self._call(leader, "ChangeMembers", request, deadline)
        return reply

    async def alarm(
        self, member: int, request: peer_pb2.AlarmRequest, deadline: float
    ) -> peer_pb2.AlarmReply:
        """Report this node's alarms to the leader, or send a member a command for its own alarm. Raises
        Status."""
        reply: peer_pb2.AlarmReply = await self._call(member, "Alarm", request, deadline)
        return reply

    async def reclaim(
        self, member: int, request: peer_pb2.ReclaimRequest, deadline: float
    ) -> peer_pb2.ReclaimReply:
        """Ask the leader to compact or for a turn to defragment, or ask any member whether it is about to
        restart. Raises Status."""
        reply: peer_pb2.ReclaimReply = await self._call(member, "Reclaim", request, deadline)
        return reply

    async def hash(self, member: int, request: peer_pb2.HashRequest, deadline: float) -> peer_pb2.HashReply:
        """Have a member compute HashKV of its data. Raises Status."""
        reply: peer_pb2.HashReply = await self._call(member, "Hash", request, deadline)
        return reply

    async def echo(self, member: int, size_bytes: int) -> None:
        """Wait for a round trip on the connection that carries forwarded writes. Raises Status."""
        await self._call(member, "Echo", peer_pb2.Padding(padding=bytes(size_bytes)), math.inf)

    async def probe(self, member: int, timeout_s: float) -> table_pb2.PathFault.ValueType:
        """Return what is wrong with the path to a peer's port."""
        peer = self._peers.get(member)
        if peer is None or not peer.address:
            return table_pb2.NO_CONNECTION
        connecting = self._dial(peer.reached_address or peer.address, options=PEER_OPTIONS, isolated=True)
        return await probe_path(connecting, timeout_s, partial(_echo, self._metadata(peer)))

    async def broken_paths(self) -> list[table_pb2.BrokenPath]:
        """Probe the paths to all peers, and return those that do not work."""
        addresses = {peer.node_id: peer.reached_address or peer.address for peer in self._peers.values()}
        return await broken_paths(addresses, self.probe, self.reaches)

    async def _call(
        self, member: int, method: str, request: Any, deadline: float, plane: Plane = Plane.DATA
    ) -> Any:
        peer = self._peers.get(member)
        if peer is None or peer.channel is None:
            raise NotConnected(*errors.LEADER_CHANGED, Outcome.NOT_DONE)
        timeout = None if math.isinf(deadline) else max(0.0, deadline - current_time())
        channel = peer.control_channel if plane is Plane.CONTROL else None
        return await (channel or peer.channel).unary(
            _PEER_METHODS[method], request, timeout=timeout, metadata=self._metadata(peer)
        )

    def snapshot(
        self, sender: int, request: peer_pb2.SnapshotRequest
    ) -> AbstractAsyncContextManager[DialedStream]:
        """Request a snapshot from a peer, on a separate connection. Raises Status."""
        peer = self._peers.get(sender)
        if peer is None or not (address := peer.reached_address or peer.address or peer.announced_address):
            raise Status(errors.UNAVAILABLE, f"the address of node {sender:x} is not known here")
        connecting = self._dial(address, options=PEER_OPTIONS, isolated=True)
        return stream_alone(connecting, _PEER_METHODS["Snapshot"], request, self._metadata(peer))

    def check_member(self, call: Call) -> None:
        """Raise Status unless a member makes the call."""
        self._check_sender(call)


def _is_never_left_out(cluster_id: int, expected: peer_pb2.Expectation | None) -> bool:
    return False


def _expectation_in(metadata: Mapping[str, str]) -> peer_pb2.Expectation | None:
    with contextlib.suppress(KeyError, ValueError, DecodeError):
        return peer_pb2.Expectation.FromString(b64decode(metadata[_EXPECTED_KEY]))
    return None


async def _echo(metadata: Mapping[str, str], channel: Channel, padding: bytes) -> object:
    return await channel.unary(_PEER_METHODS["Echo"], peer_pb2.Padding(padding=padding), metadata=metadata)


def removed_text(node_id: int, name: str = "") -> str:
    """Return the error text that notifies a node of its removal. A node that has lost its id is identified by
    `name`."""
    node = f"{node_id:x}" if node_id else name
    return f"node {node} was removed from this cluster"


def too_old_text(name: str) -> str:
    """Return the refusal of a node whose format level is below `OLDEST_LEVEL`."""
    return (
        f"node {name} has a format level below {OLDEST_LEVEL}: stop all members, upgrade them, and start "
        "them again"
    )


def _left_out_text(node_id: int) -> str:
    return f"{removed_text(node_id)}, which has been restored or forced without it"
