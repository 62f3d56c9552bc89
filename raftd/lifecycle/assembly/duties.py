"""Builds the parts of a node that work in the background."""

from typing import NamedTuple

from raftd.duties.alarms import Alarms
from raftd.duties.compactor import Compactor
from raftd.duties.corruption_check import CorruptionCheck
from raftd.duties.health.check import HealthCheck
from raftd.duties.leader_priority import LeaderPriority
from raftd.duties.leases import Leases
from raftd.duties.member_changes import MemberChanges
from raftd.duties.retention_file import RetentionFile
from raftd.duties.space_alarm import SpaceAlarm
from raftd.duties.space_reclamation import SpaceReclamation
from raftd.duties.timer_advice import TimerAdvice
from raftd.lifecycle.assembly.core import Core
from raftd.monitoring.absent_nodes import AbsentNodes
from raftd.monitoring.report import Reporter
from raftd.monitoring.revision_times import RevisionTimes
from raftd.peers.bootstrap import Dial
from raftd.services.keepalive_forwarding import KeepAliveForwarder
from raftd.snapshots.defragmenter import Defragmenter
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.snapshots.sender import CopySender
from raftd.watch.publisher import Publisher


class Duties(NamedTuple):
    """A node's background parts. Each has a method `run`, which the server keeps running."""

    compactor: Compactor
    leases: Leases
    renewals: KeepAliveForwarder
    ttl_queries: KeepAliveForwarder
    publisher: Publisher
    copies: CopySender
    fetcher: SnapshotFetcher
    defragmenter: Defragmenter
    alarms: Alarms
    changes: MemberChanges
    comparison: CorruptionCheck
    absent_nodes: AbsentNodes
    revision_times: RevisionTimes
    reporter: Reporter
    reclamation: SpaceReclamation
    priority: LeaderPriority
    health_check: HealthCheck
    timer_advice: TimerAdvice


def build_duties(core: Core, dial: Dial) -> Duties:
    configuration, store, node, links = core.configuration, core.store, core.node, core.links
    timeout_ms = configuration.election_timeout_ms
    compacts = configuration.auto_compaction_retention is None
    compactor = Compactor(
        node, configuration.retention, RetentionFile(store.files, core.membership.cluster_id)
    )
    leases = Leases(node, timeout_ms)
    publisher = Publisher(node)
    fetcher = SnapshotFetcher(store, links)
    node.on_snapshot_needed = fetcher.need
    defragmenter = Defragmenter(node, store, links, fetcher)
    space_alarm = SpaceAlarm(min(configuration.quota_bytes, store.capacity_bytes))
    alarms = Alarms(node, links, store, space_alarm, compacts=compacts)
    absent, times = AbsentNodes(configuration, core.membership, links, dial), RevisionTimes(node)
    priority = LeaderPriority(node, links, configuration.leader_priority, timeout_ms)
    return Duties(
        compactor=compactor,
        leases=leases,
        renewals=KeepAliveForwarder(node, links, leases, renew=True),
        ttl_queries=KeepAliveForwarder(node, links, leases, renew=False),
        publisher=publisher,
        copies=CopySender(node, store),
        fetcher=fetcher,
        defragmenter=defragmenter,
        alarms=alarms,
        changes=MemberChanges(
            node, core.membership, links, alarms, timeout_ms, configuration.auto_replace_after_s
        ),
        comparison=CorruptionCheck(node, links, alarms, fetcher, store, configuration.corrupt_check_s),
        absent_nodes=absent,
        revision_times=times,
        reporter=Reporter(configuration, node, core.membership, links, store, space_alarm, absent, times),
        reclamation=SpaceReclamation(
            node,
            links,
            store,
            space_alarm,
            compactor,
            defragmenter,
            compacts=compacts,
            defragment_after_s=configuration.auto_defrag_after_s,
        ),
        priority=priority,
        health_check=HealthCheck(node, links, priority, timeout_ms),
        timer_advice=TimerAdvice(links, store.log.commits, timeout_ms),
    )
