"""Chooses a node for requests that any node can serve: reads, watches and snapshots."""

from collections.abc import Mapping
from enum import IntEnum

import trio

from proxyd.cluster.leader_table import LeaderTable, NodeView
from proxyd.cluster.node_link import NodeLink


class Rank(IntEnum):
    """How suitable a node is; lower is better."""

    FOLLOWER = 0
    LEADER = 1
    """Ranked after followers, to leave its CPU for writes."""
    CUT_OFF = 2
    """It has no contact with the leader, so its data may be stale even though it answers quickly."""
    UNHEALTHY = 3


class NodeSelector:
    """Ranks the connected nodes. Each component has its own selector, and so its own round-robin position."""

    def __init__(self, table: LeaderTable, links: Mapping[str, NodeLink]) -> None:
        self._table = table
        self._links = links
        self._turn = 0
        self._ranks: dict[NodeView, Rank] = {}
        self._table_version = -1

    def ranks(self) -> dict[NodeView, Rank]:
        """Return the nodes with their ranks, the best first."""
        if self._table_version != self._table.version:
            self._table_version = self._table.version
            self._ranks = {
                view: self._rank(view) for view in sorted(self._table.live_nodes(), key=self._rank)
            }
        return {view: rank for view, rank in self._ranks.items() if self._is_connected(view)}

    def best(self, besides: str = "") -> list[NodeView]:
        """Return the nodes of the best rank, excluding the address `besides` unless it is the only one."""
        ranks = self.ranks()
        return _best({view: rank for view, rank in ranks.items() if view.address != besides} or ranks)

    def in_turn(self, preferred: int = 0) -> list[NodeView]:
        """Return the nodes in the order in which to try them: first the member `preferred` if it is healthy,
        otherwise one of the best in round robin."""
        ranks = self.ranks()
        first = [it for it, rank in ranks.items() if it.member_id == preferred and rank is not Rank.UNHEALTHY]
        if not first and (best := _best(ranks)):
            self._turn += 1
            first = [best[self._turn % len(best)]]
        return first + [view for view in ranks if view not in first]

    def _is_connected(self, view: NodeView) -> bool:
        link = self._links.get(view.address)
        return link is not None and link.connected

    def _rank(self, view: NodeView) -> Rank:
        leader = self._table.leader
        if not self._table.is_usable(view, trio.current_time()):
            return Rank.UNHEALTHY
        if leader is not None and view.member_id == leader.member_id:
            return Rank.LEADER
        return Rank.FOLLOWER if leader is None or view.leader == leader.member_id else Rank.CUT_OFF


def _best(ranks: dict[NodeView, Rank]) -> list[NodeView]:
    best = next(iter(ranks.values()), None)
    return [view for view, rank in ranks.items() if rank is best]
