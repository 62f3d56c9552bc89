"""The leader table: each node's latest report, and the view of the cluster derived from them.

The table does no I/O. `proxyd.cluster.leader_watch` feeds it the updates from the watch streams; everything
else queries it and waits for changes.

Invariants:
- The known leader's term never decreases: the highest term wins, and a stale leader cannot come back.
- All views belong to one lineage (`raftd.shared.lineage`), the first one seen. To serve another lineage, the
  proxy starts over with a new table (`proxyd.cluster.succession`).
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

import trio

from proxyd.cluster.dial import address_of_url
from proxyd.cluster.nearest import AUTO, nearest
from proxyd.cluster.node_view import NodeView
from proxyd.cluster.succession import (
    ForeignMember,
    SeenClusters,
    ServedCluster,
    judge_foreign,
    seen_clusters_after,
)
from raftd.serving.backlog import Backlog
from raftd.shared.limits import LEADERLESS_TIMEOUTS, TABLE_HEARTBEAT_S
from raftd.shared.lineage import Lineage
from raftd.shared.pb.table_pb2 import TableAlarms, TableMember, TableUpdate
from raftd.shared.session.hedging import Hedging

DEFAULT_ELECTION_TIMEOUT_MS: Final = 300
"""Used until a node has reported its own."""


class NodeHealth(Enum):
    """What a proxy thinks of a node. The values appear in status.json."""

    HEALTHY = "healthy"
    LEADERLESS = "leaderless"
    """There is no leader, or the node is cut off from it."""
    BEHIND = "behind"
    UNRESPONSIVE = "unresponsive"
    SILENT = "silent"
    LEAVING = "leaving"
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader and its term."""

    member_id: int
    term: int


@dataclass(slots=True, eq=False)
class LeaderTable:
    """What a proxy knows about the cluster. `leader` is None while unknown. `members` are sorted by id, and
    empty until a node has reported them. `version` increases with every update, including progress and
    silence. `no_endpoint` is empty, or says why none of the addresses is a valid endpoint."""

    cluster_id: int = 0
    lineage: Lineage | None = None
    """None until a node has reported it."""
    members: tuple[TableMember, ...] = ()
    leader: Leader | None = None
    election_timeout_ms: int = DEFAULT_ELECTION_TIMEOUT_MS
    leader_changes: int = 0
    version: int = 0
    compacted_revision: int = -1
    """There is no history below this revision."""
    has_users: bool = False
    """True if authentication is enabled, according to the node that has applied the most."""
    policy: int = 0
    """The `TableUpdate.policy` of the node that has applied the most."""
    knows_users: bool = False
    """False from the proxy's start until `has_users` can be relied on."""
    no_endpoint: str = ""
    read_from: str = AUTO
    """The value of --read-from."""
    nearest: frozenset[NodeView] = frozenset()
    """The nodes that get reads and watches while they keep up."""
    read_network_s: float = 0.0
    write_network_s: float = 0.0
    """The network's share of the time for a linearizable read, and for a write."""
    reads_by_member: Counter[int] = field(default_factory=Counter)
    hedging: Hedging = field(default_factory=Hedging)
    """Decides when a read is overdue. It is shared by the reads of all users."""
    changed: trio.Event = field(default_factory=trio.Event)
    """Set, and replaced, when `wait_change` returns."""
    endpoints: Sequence[str] = ()
    """The addresses in --endpoints."""
    _views: dict[str, NodeView] = field(default_factory=dict)
    _seen_clusters: SeenClusters = field(default_factory=SeenClusters)
    _known_addresses: set[tuple[int, str]] = field(default_factory=set)
    """Pairs of a member's id and an address at which that member has answered, or to which it has moved by
    changing its URLs."""
    _first_heard_at: float = math.inf
    _members_version: tuple[int, int] = (0, 0)
    """The membership index and the term of the update that `members` comes from."""
    _leader_term: int = 0
    _applied_history: Backlog = field(default_factory=Backlog)
    """When each applied index was first reported, from which a node's lag is computed."""
    _scope_conditions: dict[trio.CancelScope, Callable[[], bool]] = field(default_factory=dict)
    """The blocks that are running in `as_long_as`."""

    # Updates, from the watch streams.

    def start_from_successor(
        self, previous: LeaderTable, address: str, update: TableUpdate, now: float
    ) -> None:
        """Start over with the cluster whose update at `address` made the previous table raise Replaced."""
        self.observe(address, update, now)
        self.on_lost(address)
        for other_address, foreign_member in previous._seen_clusters.foreign.items():
            # Remember the successor's other nodes now. They may all be gone before they are dialled again,
            # and yet another cluster may take their addresses.
            if foreign_member.cluster_id == update.cluster_id and other_address in self.endpoints:
                self._views.setdefault(other_address, NodeView(other_address, foreign_member.member_id))
        self._seen_clusters = seen_clusters_after(
            previous._served_cluster(), address, self._seen_clusters.led_at
        )

    def _served_cluster(self) -> ServedCluster:
        return ServedCluster(
            id=self.cluster_id,
            lineage=self.lineage,
            members=self.members,
            views=self._views,
            endpoints=self.endpoints,
            has_leader=self.has_leader,
            has_users=self.has_users,
            election_timeout_s=self.election_timeout_s,
            seen_clusters=self._seen_clusters,
        )

    def observe(self, address: str, update: TableUpdate, now: float) -> None:
        """Apply one update. Raises ForeignCluster if it comes from another cluster, or the subclass Replaced
        if that cluster has succeeded this one."""
        foreign_members = self._seen_clusters.foreign
        if update.cluster_id:
            if self.cluster_id not in (0, update.cluster_id):
                if address not in foreign_members or foreign_members[address].cluster_id != update.cluster_id:
                    foreign_members[address] = ForeignMember(update.cluster_id, update.member_id, now)
                raise judge_foreign(self._served_cluster(), address, update)
            self.cluster_id = update.cluster_id
            if update.HasField("history"):
                self.lineage = Lineage.of_table(update)
        foreign_members.pop(address, None)
        view = self._views.setdefault(address, NodeView(address))
        wakes_waiters = not view.live or view.member_id != update.member_id or view.leaving != update.leaving
        view.live = True
        view.silent = False
        view.heard_at = now
        view.pause_s = TABLE_HEARTBEAT_S + update.pause_ms / 1000
        view.member_id, view.leaving = update.member_id, update.leaving
        wakes_waiters |= view.leader != update.leader
        view.policy = update.policy
        view.quorum_round_trip_s = update.quorum_round_trip_us / 1e6
        view.alarms = update.alarms if update.HasField("alarms") else None
        view.term, view.leader = update.term, update.leader
        if update.leader == update.member_id:
            view.led_term = update.term
            self._seen_clusters.led_at = now
        view.commit_index, view.applied_index = update.commit_index, update.applied_index
        self._applied_history.reach(view.applied_index, now)
        is_ahead = view.applied_index >= self.applied_index  # nodes that were ahead may be gone
        view.lag_s = 0.0 if is_ahead else self._applied_history.age_s(view.applied_index, now)
        view.revision = max(view.revision, update.revision)
        self.on_compacted(update.compacted_revision)
        self.election_timeout_ms = update.election_timeout_ms or self.election_timeout_ms
        wakes_waiters |= self._update_members(update)
        self._known_addresses.add((view.member_id, address))
        self._first_heard_at = min(self._first_heard_at, now)
        if not self.knows_users and self._reveals_auth_state(update, now):
            self.knows_users = wakes_waiters = True
        is_usable = self.is_usable(view, now)
        wakes_waiters |= is_usable != view.was_usable
        view.was_usable = is_usable
        self._recompute(wakes_waiters)

    def _reveals_auth_state(self, update: TableUpdate, now: float) -> bool:
        """True if this update tells whether authentication is enabled. A node that has just started, or lags,
        may not have applied the entry that enabled authentication. If there is no quorum, the node's word is
        accepted after a wait, because the node itself acts on it too."""
        has_caught_up = bool(update.leader) and update.applied_index >= update.commit_index
        is_current = has_caught_up or update.leader == update.member_id
        has_waited = now - self._first_heard_at >= LEADERLESS_TIMEOUTS * self.election_timeout_s
        return bool(update.policy) or is_current or has_waited

    def on_measured(self, address: str, round_trip_s: float) -> None:
        """Record the round trip to this address. It takes effect with the next update."""
        if (view := self._views.get(address)) is not None:
            view.round_trip_s = round_trip_s

    def on_compacted(self, revision: int) -> None:
        """Record a compaction that a node has reported, or that went through this proxy."""
        self.compacted_revision = max(self.compacted_revision, revision)

    def on_silent(self, address: str) -> None:
        """Record that this address's next update is an election timeout overdue."""
        view = self._views[address]
        view.silent, view.was_usable = True, False
        self._recompute(wakes_waiters=True)

    def on_path_checked(self, address: str, *, is_broken: bool) -> None:
        """Record whether calls get through to this address."""
        view = self._views.get(address)
        if view is None or not view.live:
            return  # the checks end with the node's watch, so nothing would clear the flag
        view.is_path_broken = is_broken
        view.was_usable = self.is_usable(view, view.heard_at)
        self._recompute(wakes_waiters=True)

    def on_lost(self, address: str) -> None:
        """Record that this address's stream has ended. Its member id is kept."""
        if address == self._seen_clusters.found_at:
            self._seen_clusters.found_at = ""
            self._recompute(wakes_waiters=True)
        view = self._views.get(address)
        if view is not None and view.live:
            view.live = view.was_usable = view.is_path_broken = False
            self._recompute(wakes_waiters=True)

    def forget(self, address: str) -> None:
        """Forget an address that is no longer watched."""
        self.on_lost(address)
        self._views.pop(address, None)
        self._seen_clusters.foreign.pop(address, None)

    # Queries.

    @property
    def election_timeout_s(self) -> float:
        return self.election_timeout_ms / 1000

    @property
    def has_leader(self) -> bool:
        """True if a leader is known."""
        return self.leader is not None

    async def wait_change(self) -> None:
        """Wait until the leader, the members, or a node's liveness or health change.

        No change is missed, provided that the caller does not await between reading the table and calling
        this.
        """
        await self.changed.wait()

    @contextmanager
    def as_long_as(self, holds: Callable[[], bool]) -> Iterator[None]:
        """Cancel the block as soon as a change makes `holds` false, or at once if it is already false."""
        with trio.CancelScope() as scope:
            self._scope_conditions[scope] = holds
            if not holds():
                scope.cancel()
            try:
                yield
            finally:
                del self._scope_conditions[scope]

    def health(self, view: NodeView | None, now: float) -> NodeHealth:
        """Return a node's health, as used by routing, metrics and the status page."""
        if view is None or not view.live:
            return NodeHealth.UNREACHABLE
        if view.leaving:
            return NodeHealth.LEAVING
        if view.silent or now - view.heard_at > view.pause_s + self.election_timeout_s:
            return NodeHealth.SILENT
        if view.is_path_broken:
            return NodeHealth.UNRESPONSIVE
        if view.lag_s > self.election_timeout_s:
            return NodeHealth.BEHIND
        follows_leader = self.leader is not None and view.leader == self.leader.member_id
        return NodeHealth.HEALTHY if follows_leader else NodeHealth.LEADERLESS

    def alarms(self, now: float) -> TableAlarms | None:
        """Return the alarms that nodes report, or None if they are unknown. The leader's report is preferred,
        since followers lag a little. A follower's is used if the leader's has no alarms field. A node without
        a leader does not know other members' alarms, so its report is used only if it contains one."""
        views = sorted(self.live_nodes(), key=lambda view: view.member_id != view.leader)  # leaders first
        for view in views:
            if view.alarms is not None and self.health(view, now) is NodeHealth.HEALTHY:
                return view.alarms
        return next((view.alarms for view in views if view.alarms is not None and view.alarms.raised), None)

    def is_usable(self, view: NodeView, now: float) -> bool:
        """True if the node is healthy, or lacks only contact with a leader."""
        return self.health(view, now) in (NodeHealth.HEALTHY, NodeHealth.LEADERLESS)

    def pause_s(self, address: str) -> float:
        """Return how long after a watched node's last update the next one is due."""
        return self._views[address].pause_s

    def is_silent(self, address: str) -> bool:
        view = self._views.get(address)
        return view is not None and view.silent

    def live_nodes(self) -> list[NodeView]:
        """Return one view per live node, as `view_of` chooses it, sorted by member id."""
        nodes: dict[int, NodeView] = {}
        for view in self._views.values():
            if view.live and view.member_id:
                other = nodes.get(view.member_id)
                if other is None or _preference(view) > _preference(other):
                    nodes[view.member_id] = view
        return [nodes[member_id] for member_id in sorted(nodes)]

    def view_of(self, member_id: int) -> NodeView | None:
        """Return a node's report from its best address, even if it is no longer live; None if there never was
        one."""
        views = [view for view in self._views.values() if view.member_id == member_id]
        return max(views, key=_preference, default=None)

    def entries_behind(self, view: NodeView) -> int:
        """Return how many committed entries the node has not applied, as far as is known."""
        return max(0, self.commit_index - view.applied_index)

    def leader_address(self) -> str | None:
        return None if self.leader is None else self.address_of(self.leader.member_id)

    @property
    def reaches_leader(self) -> bool:
        view = None if self.leader is None else self.view_of(self.leader.member_id)
        return view is not None and view.live and not (view.silent or view.is_path_broken)

    def write_address(self) -> str | None:
        """Return the address for requests to the leader. That is the leader's own address or, while this
        proxy cannot reach the leader, the address of a follower that relays them."""
        if self.leader is None:
            return None
        if not self.reaches_leader:
            for view in self.live_nodes():
                is_follower = view.leader == self.leader.member_id and view.member_id != view.leader
                if view.was_usable and is_follower:
                    return view.address
        return self.leader_address()

    def address_of(self, member_id: int) -> str | None:
        """Return a node's address, even if its watch is currently down. Its advertised address is not used
        while another member answers there."""
        if (view := self.view_of(member_id)) is not None:
            return view.address
        for member in self.members:
            if member.id == member_id and member.client_urls:
                address = address_of_url(member.client_urls[0])
                return None if address in self._views and self._views[address].live else address
        return None

    def addresses_of_missing_members(self, besides: Sequence[str]) -> list[str]:
        """Return where else to look for the members that are not live at any of the addresses `besides`.

        If a member was the last node to answer at one of the addresses `besides`, the proxy waits for it to
        return there, unless there is evidence that it has moved. The reason is that such an address may be a
        tunnel, and the member's advertised address may lead to a clone of the member."""
        views = [view for view in self._views.values() if view.address in besides]
        live_ids = {view.member_id for view in views if view.live}
        last_seen_ids = {view.member_id for view in views}
        addresses = [
            address
            for member_id, address in _advertised_addresses(self.members)
            if member_id not in live_ids
            and (member_id not in last_seen_ids or (member_id, address) in self._known_addresses)
        ]
        return [address for address in dict.fromkeys(addresses) if address not in besides]

    def addresses_after_recovery(self) -> list[str]:
        """Return the address at which the previous table found this cluster as its successor, if that address
        is still to be watched."""
        return [self._seen_clusters.found_at] if self._seen_clusters.found_at else []

    def name_of(self, member_id: int) -> str:
        for member in self.members:
            if member.id == member_id:
                return member.name or member.expected_name or f"{member_id:x}"
        return f"{member_id:x}"

    @property
    def commit_index(self) -> int:
        """The highest commit index that a live node knows."""
        return max((view.commit_index for view in self._views.values() if view.live), default=0)

    @property
    def applied_index(self) -> int:
        """The highest index that a live node has applied."""
        return max((view.applied_index for view in self._views.values() if view.live), default=0)

    @property
    def revision(self) -> int:
        return max([0, *[view.revision for view in self._views.values()]])

    @property
    def term(self) -> int:
        """The highest term that was seen with a leader."""
        return self._leader_term

    # Derived state.

    def _update_members(self, update: TableUpdate) -> bool:
        """Adopt an update's members, unless they are outdated. Return True if `members` has changed."""
        if not update.members or (update.members_index, update.term) < self._members_version:
            return False
        members = tuple(sorted(update.members, key=lambda member: member.id))
        self._members_version = (update.members_index, update.term)
        if members == self.members:
            return False
        before, after = set(_advertised_addresses(self.members)), set(_advertised_addresses(members))
        ids_with_urls = {member_id for member_id, _ in before}  # publishing first URLs is not a move
        self._known_addresses = (self._known_addresses & after) | {
            (member_id, address) for member_id, address in after - before if member_id in ids_with_urls
        }
        self.members = members
        return True

    def _recompute(self, wakes_waiters: bool) -> None:
        """Update the derived state. `wait_change` returns if the leader, `has_users` or `nearest` has
        changed, or if the caller passes `wakes_waiters`."""
        self.version += 1
        leader = self._highest_term_leader()
        if leader is not None:
            self._leader_term = leader.term
            if leader != self.leader:
                self.leader_changes += 1
        if leader != self.leader:
            self.leader = leader
            wakes_waiters = True
        live_views = [view for view in self._views.values() if view.live]
        if live_views:
            self.policy = max(live_views, key=lambda view: view.applied_index).policy
        if live_views and bool(self.policy) != self.has_users:
            self.has_users = not self.has_users
            wakes_waiters = True
        if self._update_nearest() or wakes_waiters:
            changed, self.changed = self.changed, trio.Event()
            changed.set()
            for scope, holds in self._scope_conditions.items():
                if not holds():
                    scope.cancel()

    def _update_nearest(self) -> bool:
        """Recompute `nearest`, and return True if it has changed."""
        leader_id = 0 if self.leader is None else self.leader.member_id
        usable = [view for view in self.live_nodes() if view.was_usable]
        leader = next((view for view in usable if view.member_id == leader_id), None)
        followers = [view for view in usable if view is not leader and leader_id in (0, view.leader)]
        before = self.nearest
        self.nearest = nearest(followers, leader, self.read_from, self.nearest)
        self.read_network_s = min([view.network_s for view in self.nearest], default=0.0)
        self.write_network_s = 0.0 if leader is None else leader.network_s
        return self.nearest != before

    def _highest_term_leader(self) -> Leader | None:
        """Return the leader of the highest term for which any node reports one, be it the leader or a
        follower. A node that has stepped down, or is in a later term, does not count, even if its followers
        have not noticed yet."""
        live_views = [view for view in self._views.values() if view.live]
        by_member = {view.member_id: view for view in self.live_nodes()}
        best: Leader | None = None
        for view in live_views:
            if not view.leader or view.term < self._leader_term or (best and view.term <= best.term):
                continue
            leaders_view = by_member.get(view.leader)
            has_resigned = (
                leaders_view is not None
                and leaders_view.leader != leaders_view.member_id
                and (leaders_view.term > view.term or leaders_view.led_term == view.term)
            )
            if not has_resigned:
                best = Leader(view.leader, view.term)
        return best


def _advertised_addresses(members: Sequence[TableMember]) -> list[tuple[int, str]]:
    return [(member.id, address_of_url(url)) for member in members for url in member.client_urls]


def _preference(view: NodeView) -> tuple[bool, bool, float]:
    """Rank one node's addresses. All working addresses rank equally, so that the same one stays in use: each
    change would move the watches and restart the writes."""
    if not view.live:
        return False, False, view.heard_at
    return True, not (view.silent or view.is_path_broken), 0.0
