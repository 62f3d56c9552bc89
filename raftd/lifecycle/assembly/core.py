"""Builds the parts that the rest of a node depends on: Raft, the links to its peers, and the write path."""

import random
from dataclasses import dataclass
from functools import partial

from raftd import config
from raftd.core.config import RaftConfig
from raftd.kv import StateMachine
from raftd.kv.fork import read_lineage
from raftd.node.membership import Membership, read_members
from raftd.node.node import Node
from raftd.node.slow_work import SlowWork
from raftd.node.writer_link import WriterThread
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.peers.links import PeerIdentity, PeerLinks
from raftd.security import Security
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.usage.registry import Clients
from raftd.serving.usage.slow_log import milliseconds
from raftd.shared import log_events
from raftd.shared.lineage import Lineage
from raftd.store import ClusterIdentity, Recovered, Removed, Store

REMOVED_TEXT = (
    f"{log_events.MEMBER_REMOVED}: to reuse the machine, run `clientctl deliver --replace NAME`, or start "
    "with an empty data directory and run `clientctl member add`"
)
LEFT_OUT_TEXT = (
    f"{log_events.MEMBER_REMOVED} by a restore or by --force-new-cluster, and may have writes that the new "
    "cluster lacks: if the recovery was a mistake, stop the recovered node, and start this one again; "
    "otherwise run `clientctl deliver --replace NAME`, or move the data directory aside and run `clientctl "
    "member add`"
)


@dataclass(frozen=True)
class Core:
    """The parts of a running node on which its duties and services are built."""

    configuration: NodeConfiguration
    store: Store
    state_machine: StateMachine
    membership: Membership
    lineage: Lineage
    links: PeerLinks
    admission: FairAdmission
    slow_work: SlowWork
    node: Node
    writes: Writes
    headers: Headers

    def quorum_round_trip_s(self) -> float:
        return self.links.quorum_round_trip_s(self.node.soft_state.leader, self.node.voters)

    def update_peers(self) -> None:
        """Update the peer links to the current membership. Stops serving if this node is no longer a
        member."""
        cluster, node_id = self.membership.cluster, self.node.node_id
        if cluster.member(node_id) is None:
            self.links.is_removed.set()
        others = [member for member in self.membership.reachable_members if member.id != node_id]
        self.links.set_peers(
            {member.id: address_of(member.peer_urls[0]) for member in others},
            {member.id: member.name for member in others},
            self.membership.changed_at.entry,
            cluster.removed,
            cluster.payload_format,
        )


def build_core(
    configuration: NodeConfiguration, security: Security, store: Store, recovered: Recovered
) -> Core:
    """Raises Removed if this node is no longer a member."""
    node_id, state_machine = store.identity.member_id, StateMachine()
    membership = _membership(store, recovered)
    cluster = membership.cluster
    with store.read() as reader:
        lineage = read_lineage(reader, cluster.cluster_id)
    # The links and the admission refer to `node`, which is created below. They do not call it before it runs.
    address = address_of(configuration.peer_urls[0])
    links = PeerLinks(
        PeerIdentity(node_id, cluster.cluster_id, address, configuration.leader_priority),
        {},
        receive=lambda sender, messages: node.receive(sender, messages),
        broken=lambda peer: node.on_stream_broken(peer),
        restored=lambda peer: node.on_stream_restored(peer),
        dial=security.dial,
        admit=lambda peer: node.admit_peer(peer),
        ahead=lambda index: node.on_peer_ahead(index),
        configured={name: address_of(url) for name, url in configuration.members.items()},
    )
    clients = Clients(
        configuration.slow_request_s, configuration.audit_log, load=lambda: _load_figures(node, store)
    )
    admission, slow_work = FairAdmission(clients), SlowWork(configuration.slow_apply_s)
    node: Node = Node(
        raft_config=_raft_config(configuration, node_id, cluster),
        recovered=recovered,
        store=store,
        start_writer=partial(WriterThread, store),
        state_machine=state_machine,
        links=links,
        seed=random.Random(),
        slow_work=slow_work,
        unsent=admission.unsent,
        name_of=membership.name_of,
    )
    node.follow(membership.on_applied)
    writes = Writes(node, configuration.election_timeout_ms, configuration.limits)
    headers = Headers(node, membership.cluster_id, node_id)
    core = Core(
        configuration=configuration,
        store=store,
        state_machine=state_machine,
        membership=membership,
        lineage=lineage,
        links=links,
        admission=admission,
        slow_work=slow_work,
        node=node,
        writes=writes,
        headers=headers,
    )
    node.reads.network_s = core.quorum_round_trip_s
    core.update_peers()
    return core


def _membership(store: Store, recovered: Recovered) -> Membership:
    """Load the membership. Raises Removed if this node has been removed."""
    with store.read() as reader:
        membership = Membership(recovered.cluster, StateMachine(), reader, recovered.entries)
    if membership.cluster.member(store.identity.member_id) is None:
        raise Removed(REMOVED_TEXT)
    return membership


def _raft_config(configuration: NodeConfiguration, node_id: int, cluster: ClusterIdentity) -> RaftConfig:
    # The retry timers grow with the election timeout, which the operator has fitted to the network.
    timeout_ticks = configuration.election_timeout_ms // config.TICK_MS
    default = RaftConfig(node_id, (node_id,))
    scale = max(1, timeout_ticks // default.election_timeout_ticks)
    return RaftConfig(
        node_id,
        cluster.voters,
        learners=cluster.learners,
        read_members=read_members,
        tick_ms=config.TICK_MS,
        heartbeat_ticks=configuration.heartbeat_interval_ms // config.TICK_MS,
        election_timeout_ticks=timeout_ticks,
        append_retry_ticks=default.append_retry_ticks * scale,
        read_retry_ticks=default.read_retry_ticks * scale,
        batch_ticks=config.FOLLOWER_BATCH_TICKS,
    )


def _load_figures(node: Node, store: Store) -> dict[str, object]:
    """Return the figures about this node's load that are logged with a slow request."""
    return {
        "role": node.soft_state.role.value if node.has_leader else "no leader",
        "commands_pending": len(node.proposals),
        "reads_pending": len(node.reads),
        "last_sync_ms": milliseconds(store.log.commits.last_s),
    }
