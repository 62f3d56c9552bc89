"""Chooses a node for requests that any node can serve: reads, watches and snapshots."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.nearest import EQUALLY_NEAR_S
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.node_view import NodeView
from raftd.shared.tasks.clock import current_time

SPILL_OVER_S: Final = 0.002
"""Reads spill over to a more distant follower if it would answer this much sooner than the nearest node,
where they are queueing."""


class Rank(IntEnum):
    """How suitable a node is; lower is better."""

    NEAREST = 0
    """See `proxyd.cluster.nearest`."""
    FOLLOWER = 1
    LEADER = 2
    """Ranked after followers, to leave its CPU for writes."""
    CUT_OFF = 3
    """It has no contact with the leader, so its data may be stale even though it answers quickly."""
    UNHEALTHY = 4


class NodeSelector:
    """Ranks the connected nodes. Each component has its own selector, and so its own round-robin position."""

    def __init__(self, table: LeaderTable, links: Mapping[str, NodeLink]) -> None:
        self._table = table
        self._links = links
        self._turn = 0
        self._ranks: dict[NodeView, Rank] = {}
        self._table_version = -1
        """The version of the leader table from which `_ranks` was computed."""

    def ranks(self) -> dict[NodeView, Rank]:
        """Return the nodes with their ranks, the best first."""
        if self._table_version != self._table.version:
            self._table_version = self._table.version
            ranks = {view: self._rank(view) for view in self._table.live_nodes()}
            order = sorted(
                ranks, key=lambda view: (ranks[view], 0.0 if ranks[view] is Rank.NEAREST else view.network_s)
            )
            self._ranks = {view: ranks[view] for view in order}
        return {view: rank for view, rank in self._ranks.items() if self._is_connected(view)}

    def best(self, besides: str = "") -> list[NodeView]:
        """Return the nodes of the best rank, excluding the address `besides` unless it is the only one."""
        ranks = self.ranks()
        return _best({view: rank for view, rank in ranks.items() if view.address != besides} or ranks)

    def in_turn(self, preferred: int = 0) -> list[NodeView]:
        """Return the nodes in the order in which to try them: first the member `preferred` if it is healthy
        and no further away than the best, otherwise one of the best in round robin. If the first node is
        overloaded, a more distant follower may take its place. Nodes that have recently lost a hedged read to
        another node come last."""
        ranks = self.ranks()
        if not (best := _best(ranks)):
            return []
        first = next((view for view in ranks if view.member_id == preferred), None)
        if (
            first is None
            or ranks[first] is Rank.UNHEALTHY
            or not (first in best or _is_as_near(first, best[0]))
        ):
            self._turn += 1
            first = best[self._turn % len(best)]
        if first.reads_in_flight and ranks[first] is Rank.NEAREST:
            first = _spill_over(first, ranks)
        order, now = [first] + [view for view in ranks if view is not first], current_time()
        # The sort is stable. It also moves cut-off and unhealthy nodes back, so that they do not overtake a
        # node that is merely avoided.
        if any(view.avoided_until > now for view in order):
            order.sort(key=lambda view: view.avoided_until > now or ranks[view] >= Rank.CUT_OFF)
        return order

    def _is_connected(self, view: NodeView) -> bool:
        link = self._links.get(view.address)
        return link is not None and link.is_connected

    def _rank(self, view: NodeView) -> Rank:
        leader = self._table.leader
        if not self._table.is_usable(view, current_time()):
            return Rank.UNHEALTHY
        if view in self._table.nearest:
            return Rank.NEAREST
        if leader is not None and view.member_id == leader.member_id:
            return Rank.LEADER
        return Rank.FOLLOWER if leader is None or view.leader == leader.member_id else Rank.CUT_OFF


def _best(ranks: dict[NodeView, Rank]) -> list[NodeView]:
    best = next(iter(ranks.values()), None)
    return [view for view, rank in ranks.items() if rank is best]


def _is_as_near(view: NodeView, other: NodeView) -> bool:
    return (view.round_trip_s or 0.0) - (other.round_trip_s or 0.0) <= EQUALLY_NEAR_S


def _spill_over(chosen: NodeView, ranks: dict[NodeView, Rank]) -> NodeView:
    """Return a more distant follower if it would answer clearly sooner, and otherwise `chosen`."""
    followers = [view for view, rank in ranks.items() if rank is Rank.FOLLOWER]
    if not followers:
        return chosen
    now = current_time()
    other = min(followers, key=lambda view: _estimated_read_s(view, now))
    return other if _estimated_read_s(other, now) + SPILL_OVER_S < _estimated_read_s(chosen, now) else chosen


def _estimated_read_s(view: NodeView, now: float) -> float:
    """Estimate how long a read takes at a node: as long as its oldest one has been in flight, but at least as
    long as the round trips on the network."""
    return max(view.network_s, now - next(iter(view.reads_in_flight.values()), now))
