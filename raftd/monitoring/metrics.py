"""A node's metrics. They use etcd's names where the meaning is the same; the others start with `raftd_`.

The node's components keep plain counters, which are converted to metrics on each scrape. `make reference`
lists them in the manual.
"""

import time
from collections.abc import Iterator
from importlib import metadata

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from raftd.core.ready import Role
from raftd.duties.alarms import Alarms
from raftd.node.health import HealthCondition, Work
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.slow_work import SlowWork
from raftd.peers.links import PeerLinks
from raftd.security import Security
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.process.metrics import (
    counter,
    counters,
    gauge,
    gauges,
    histogram,
    histograms,
    of_security,
    of_traffic,
)
from raftd.shared.etcd.version import API_VERSION
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.snapshots.sender import CopySender
from raftd.store import Store
from raftd.watch.hub import Hub


def disk_metrics(store: Store) -> Iterator[Metric]:
    """Yield the disk metrics. Blocks, so run it in a worker thread."""
    about = "Latency of writes to the Raft log, including the sync."
    yield histogram("etcd_disk_wal_fsync_duration_seconds", about, store.log.commits)
    about = "Latency of flushing the state machine's tables, including the sync."
    yield histogram("etcd_disk_backend_commit_duration_seconds", about, store.data.commits)
    began_s = store.commit_began_s
    running_s = time.monotonic() - began_s if began_s is not None else 0.0
    yield gauge("raftd_sync_under_way_seconds", "How long the current sync has been running.", running_s)
    space = store.space()
    yield gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Total size of the pages allocated for data, including free pages.",
        space.size_bytes,
    )
    yield gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Total size of the pages that currently hold data.",
        space.used_bytes,
    )
    yield gauge("raftd_data_free_bytes", "Free space on the data directory's file system.", space.free_bytes)


class NodeMetrics:
    """Collects the node's metrics. Call `families` on the Trio thread."""

    def __init__(
        self,
        node: Node,
        store: Store,
        links: PeerLinks,
        hub: Hub,
        security: Security,
        membership: Membership,
        fetcher: SnapshotFetcher,
        alarms: Alarms,
        admission: FairAdmission,
        copies: CopySender,
        slow_work: SlowWork,
    ) -> None:
        self._copies = copies
        self._slow_work = slow_work
        self._admission = admission
        self.traffic = admission.traffic
        """Updated by the client port's server."""
        self._node = node
        self._store = store
        self._links = links
        self._hub = hub
        self._fetcher = fetcher
        self._security = security
        self._membership = membership
        self._alarms = alarms

    def families(self) -> Iterator[Metric]:
        yield from self._server()
        yield from self._health()
        yield from self._raft()
        yield from self._peers()
        yield from self._network()
        yield from self._data()
        yield from self._clients()
        yield from of_security(self._security.counters())
        yield from of_traffic(self._admission)
        yield from self._latency()

    def _latency(self) -> Iterator[Metric]:
        about = "Latency of successful key reads, from arrival to result, including reads from proxies."
        yield histogram("raftd_read_duration_seconds", about, self.traffic.read_durations)
        about = "Latency of successful key writes, from arrival to result, including writes from proxies."
        yield histogram("raftd_write_duration_seconds", about, self.traffic.write_durations)

    def _server(self) -> Iterator[Metric]:
        state = self._node.soft_state
        yield gauge("etcd_server_has_leader", "Whether a leader is known.", state.leader is not None)
        yield gauge("etcd_server_is_leader", "Whether this node is the leader.", state.role is Role.LEADER)
        yield counter(
            "etcd_server_leader_changes_seen_total", "Leader changes seen.", self._node.leader_changes
        )
        version = {metadata.version("raftd"): 1.0}
        yield gauges(
            "etcd_server_version",
            "Always 1; the label is the version of this program.",
            "server_version",
            version,
        )
        own_id = {f"{self._node.node_id:x}": 1.0}
        yield gauges("etcd_server_id", "Always 1; the label is this member's ID.", "server_id", own_id)
        version = {API_VERSION: 1.0}
        yield gauges(
            "etcd_cluster_version", "Always 1; the label is the etcd API version.", "cluster_version", version
        )
        is_learner = self._node.is_learner
        yield gauge("etcd_server_is_learner", "Whether this member is a learner.", is_learner)
        about = "Entries and reads that took longer than --warning-apply-duration."
        yield counter("etcd_server_slow_apply_total", about, self._slow_work.log.count)

    def _health(self) -> Iterator[Metric]:
        node = self._node
        conditions = {
            condition.name.lower(): float(node.health.has(condition)) for condition in HealthCondition
        }
        yield gauges(
            "raftd_member_sick", "Whether this member has the health condition.", "ailment", conditions
        )
        ages_s = {work.name.lower(): node.health.ages_s.get(work, 0.0) for work in Work}
        about = "The age of this member's oldest unfinished work of each kind, in steps of 0.2 s."
        yield gauges("raftd_oldest_work_seconds", about, "work", ages_s)
        about = "Whether this member is sick and is leaving the work to the others."
        yield gauge("raftd_member_standing_aside", about, node.is_out_of_rotation)

    def _raft(self) -> Iterator[Metric]:
        node = self._node
        status = node.raft_status()
        position = self._store.position
        yield gauge("raftd_raft_term", "The current term.", status.term)
        roles = {role.value: float(role is status.role) for role in Role}
        yield gauges("raftd_raft_role", "1 for this node's current Raft role.", "role", roles)
        committed, applied = status.commit_index, node.tables.applied_index
        yield counter("etcd_server_proposals_committed_total", "The commit index.", committed)
        yield counter("etcd_server_proposals_applied_total", "The applied index.", applied)
        yield gauge(
            "etcd_server_proposals_pending",
            "Commands that are still waiting for a result.",
            len(node.proposals),
        )
        yield counter(
            "etcd_server_proposals_failed_total", "Commands that were rejected.", node.proposals.refused
        )
        yield gauge(
            "raftd_log_entries",
            "Number of entries in the Raft log.",
            position.last_index - position.base_index,
        )
        about = "Peer messages that were dropped because they were stale, malformed or from a non-member."
        yield counters("raftd_raft_ignored_messages_total", about, "reason", status.ignored_messages)
        behind = {
            self._membership.name_of(follower.node_id): float(status.last_index - follower.match_index)
            for follower in status.followers
        }
        yield gauges(
            "raftd_follower_entries_behind", "Each follower's lag, as seen by the leader.", "follower", behind
        )
        about = "The size of the snapshot that this node is fetching, or 0 if it is not fetching one."
        yield gauge("raftd_snapshot_size_bytes", about, self._fetcher.size_bytes)
        about = "The bytes received so far of the snapshot that this node is fetching."
        yield gauge("raftd_snapshot_received_bytes", about, self._fetcher.received_bytes)

    def _peers(self) -> Iterator[Metric]:
        up = {self._membership.name_of(peer): float(is_up) for peer, is_up in self._links.connected().items()}
        yield gauges("raftd_peer_up", "Whether both of a peer's streams are open.", "peer", up)
        round_trips = {
            self._membership.name_of(peer): seconds for peer, seconds in self._links.round_trips_s().items()
        }
        about = "The shortest round trip to a peer in the last five minutes."
        yield gauges("raftd_peer_round_trip_seconds", about, "peer", round_trips)
        link_counters = self._links.counters
        about = "Messages to peers that were dropped because the stream was missing or full."
        yield counter("raftd_peer_messages_dropped_total", about, link_counters["peer_messages_dropped"])
        about = "Messages from peers that could not be decoded."
        yield counter("raftd_peer_messages_malformed_total", about, link_counters["peer_messages_malformed"])
        about = "Streams that were rejected because they came from a non-member or from another cluster."
        yield counter("raftd_peer_streams_refused_total", about, link_counters["peer_streams_refused"])
        about = "Number of times that a peer rejected this node."
        yield counter("raftd_peer_refusals_received_total", about, link_counters["peer_refusals_received"])

    def _network(self) -> Iterator[Metric]:
        """Yield etcd's peer metrics, which are labelled with member ids instead of names."""
        peers = {f"{peer:x}": traffic for peer, traffic in self._links.traffic().items()}
        sent = {peer: traffic.sent_bytes for peer, traffic in peers.items()}
        yield counters("etcd_network_peer_sent_bytes_total", "Bytes of Raft messages sent.", "To", sent)
        received = {peer: traffic.received_bytes for peer, traffic in peers.items()}
        about = "Bytes of Raft messages received."
        yield counters("etcd_network_peer_received_bytes_total", about, "From", received)
        failures = {peer: traffic.failures for peer, traffic in peers.items()}
        about = "Raft messages that could not be sent."
        yield counters("etcd_network_peer_sent_failures_total", about, "To", failures)
        round_trips = {peer: traffic.round_trips for peer, traffic in peers.items()}
        yield histograms(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time of pings to peers.",
            "To",
            round_trips,
        )
        about = "Whether both of a peer's streams are open."
        active = GaugeMetricFamily("etcd_network_active_peers", about, labels=["Local", "Remote"])
        for peer, is_up in self._links.connected().items():
            active.add_metric([f"{self._node.node_id:x}", f"{peer:x}"], is_up)
        yield active
        about = "Snapshots that are being sent."
        yield gauge("etcd_network_snapshot_send_inflights_total", about, self._copies.readers)
        is_receiving = self._fetcher.received_bytes < self._fetcher.size_bytes
        about = "Snapshots that are being received."
        yield gauge("etcd_network_snapshot_receive_inflights_total", about, is_receiving)

    def _data(self) -> Iterator[Metric]:
        node, row_count = self._node, self._store.row_count
        yield gauge("etcd_debugging_mvcc_keys_total", "Keys.", row_count("keys"))
        yield gauge("etcd_debugging_mvcc_current_revision", "The store's revision.", node.revision)
        compacted = max(0, node.tables.compacted_revision)
        yield gauge(
            "etcd_debugging_mvcc_compact_revision",
            "The oldest revision that has not been compacted.",
            compacted,
        )
        about = "The maximum size of the data: the quota, or less if the disk fills up first."
        yield gauge("etcd_server_quota_backend_bytes", about, self._alarms.space_alarm.capacity_bytes)
        about = "Whether this member has a NOSPACE alarm or a nearly full disk."
        yield gauge(
            "raftd_nospace",
            about,
            self._alarms.space_alarm.is_raised or self._alarms.space_alarm.is_disk_full,
        )
        about = (
            "Whether this member has a CORRUPT alarm, which means that its data differs from the other "
            "members'."
        )
        yield gauge("raftd_corrupt", about, self._alarms.corrupt_alarm.is_raised)
        yield gauge("raftd_leases", "Leases.", row_count("leases"))
        yield gauge("raftd_sessions", "Client sessions, kept to deduplicate retries.", row_count("sessions"))

    def _clients(self) -> Iterator[Metric]:
        reads = self._node.reads
        yield counter("raftd_reads_total", "Reads answered.", reads.served)
        yield gauge("raftd_reads_pending", "Reads not answered yet.", len(reads))
        about = "Whether recent reads had to wait for the disk. If this persists, the node needs more memory."
        yield gauge("raftd_page_cache_cold", about, not self._node.applier.is_in_memory)
        synced, lagging = self._hub.counts
        yield gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", synced + lagging)
        yield gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that have fallen behind.", lagging)
        about = "Watch responses, each with one or more events, that are waiting to be sent."
        yield gauge("etcd_debugging_mvcc_pending_events_total", about, self._hub.pending_responses)
