"""A node's report for `clientctl doctor`. It uses local state only, so it works without a quorum."""

import time
from collections import deque
from collections.abc import Sequence
from typing import Final

import trio

from raftd import config
from raftd.duties.space_alarm import SpaceAlarm
from raftd.duties.timer_advice import advised_timers_ms, slow_sync_s
from raftd.monitoring.absent_nodes import AbsentNodes
from raftd.monitoring.revision_times import RevisionTimes
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.options import NodeConfiguration
from raftd.peers.links import PeerLinks
from raftd.shared import budgets
from raftd.shared.limits import HOUSEKEEPING_S
from raftd.shared.pb.table_pb2 import NodeReport
from raftd.shared.tasks.clock import current_time
from raftd.snapshots.disk_space import missing_bytes
from raftd.store import MemberRole, Store

USAGE_SAMPLES: Final = 24 * 60
USAGE_SAMPLES_MIN: Final = 10
SYNC_SAMPLES: Final = 5
TIMED_REVISIONS_MAX: Final = 1_000

DAY_S = 24 * 3600


class Reporter:
    """Samples disk usage and sync times in the background, and builds the node's report on request."""

    def __init__(
        self,
        configuration: NodeConfiguration,
        node: Node,
        membership: Membership,
        links: PeerLinks,
        store: Store,
        alarm: SpaceAlarm,
        absent: AbsentNodes,
        times: RevisionTimes,
    ) -> None:
        self._configuration = configuration
        self._node = node
        self._membership = membership
        self._links = links
        self._store = store
        self._alarm = alarm
        self._absent = absent
        self._times = times
        self._usage: deque[tuple[float, int]] = deque(maxlen=USAGE_SAMPLES)
        """The time and the used bytes of each sample."""
        self._sync_counts = deque([self._count_syncs()], maxlen=SYNC_SAMPLES)
        """Recent samples of the sync histogram's counts. The report covers the syncs since the oldest one."""

    async def run(self) -> None:
        """Sample disk usage and sync times, until cancelled."""
        while True:
            await trio.sleep(HOUSEKEEPING_S)
            space = await trio.to_thread.run_sync(self._store.space)
            self._usage.append((current_time(), space.used_bytes))
            self._sync_counts.append(self._count_syncs())

    async def report(self, revisions: Sequence[int] = ()) -> NodeReport:
        """Return the report, with the times of these revisions."""
        space = await trio.to_thread.run_sync(self._store.space)
        missing = await trio.to_thread.run_sync(missing_bytes, self._store, space.used_bytes)
        cluster, status = self._membership.cluster, self._node.raft_status()
        timeout_ms = self._configuration.election_timeout_ms
        round_trip_s = max(self._links.round_trips_s().values(), default=0.0)
        sync_s = slow_sync_s(self._store.log.commits, self._sync_counts[0])
        advice = advised_timers_ms(round_trip_s, sync_s, timeout_ms) if len(cluster.members) > 1 else None
        heartbeat_ms, election_ms = advice or (0, 0)
        sync_began_s = self._store.commit_began_s
        times_s = {revision: self._times.time_of(revision) for revision in revisions[:TIMED_REVISIONS_MAX]}
        return NodeReport(
            learners=cluster.learners,
            joining=[member.id for member in cluster.members if member.role is MemberRole.JOINING],
            disconnected=[peer for peer, is_up in self._links.connected().items() if not is_up],
            entries_behind={
                follower.node_id: max(0, status.commit_index - follower.match_index)
                for follower in status.followers
                if follower.match_index and follower.ticks_since_contact * config.TICK_MS < 2 * timeout_ms
            },
            unlisted=self._configuration.unlisted(member.name for member in cluster.members),
            round_trip_us=int(round_trip_s * 1e6),
            sync_us=int(sync_s * 1e6),
            advised_heartbeat_ms=heartbeat_ms,
            advised_election_timeout_ms=election_ms,
            used_bytes=space.used_bytes,
            headroom_bytes=self._alarm.headroom_bytes(space),
            missing_for_copy_bytes=missing,
            growth_bytes_per_day=growth_per_day(list(self._usage)),
            compacts_when_short=self._configuration.auto_compaction_retention is None,
            last_term=status.last_term,
            last_index=status.last_index,
            syncing_ms=0 if sync_began_s is None else max(0, int((time.monotonic() - sync_began_s) * 1000)),
            contradictions=self._contradictions(),
            declared=dict(cluster.declaration.members) if cluster.declaration else None,
            ailments=self._node.health.conditions(),
            short_memory_bytes=budgets.limit_bytes() if self._node.applier.page_cache.lacks_memory else 0,
            absent=self._absent.clusters(),
            revision_times_s={revision: time_s for revision, time_s in times_s.items() if time_s},
        )

    def _contradictions(self) -> list[str]:
        cloned = map(self._membership.name_of, self._links.running_twice())
        return [*self._node.contradictions, *(f"two nodes are running as {name}" for name in cloned)]

    def _count_syncs(self) -> list[int]:
        return [count for _, count in self._store.log.commits.cumulative()]


def growth_per_day(usage: list[tuple[float, int]]) -> int:
    """Return the growth in bytes per day. The rate is computed for each half of the samples, and the lower
    rate is used, so that a single bulk load does not look like a trend."""
    if len(usage) < USAGE_SAMPLES_MIN:
        return 0
    first, middle, last = usage[0], usage[len(usage) // 2], usage[-1]
    halves = (first, middle), (middle, last)
    rates = ((after - before) / (end_s - start_s) for (start_s, before), (end_s, after) in halves)
    return int(DAY_S * min(rates))
