"""Nodes that come back with an empty disk, and the rules by which they replace themselves."""

from raftd.store import ClusterIdentity
from tests.full_stack.cluster import Cluster, Server


class LostDisks:
    """Loses only disks that the cluster can do without, so that every history can end healed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._has_lost_any = False
        self._lost: dict[Server, int] = {}
        """The nodes that are not known to be voters again, each with its former member id."""
        self._shelved: set[Server] = set()
        """The nodes whose old disk is yet to return."""

    @property
    def are_replaced(self) -> bool:
        self._lost = {it: former for it, former in self._lost.items() if not self._is_back(it)}
        return not self._lost

    def lose(self, server: Server) -> bool:
        """Kill a node and destroy its disk, unless a majority would then lack data."""
        return self._take(server, most=(len(self._cluster.nodes) - 1) // 2)

    def shelve(self, server: Server) -> bool:
        """Kill a node and take its disk out, unless it is the last one with data."""
        if is_taken := self._take(server, most=len(self._cluster.nodes) - 1):
            self._shelved.add(server)
        return is_taken

    def give_back(self, server: Server) -> None:
        """Restart a node with its old disk, unless the cluster cannot spare the new one."""
        self._shelved.remove(server)
        if len(self._lost) == 1 or server.member_id in (0, self._lost[server]):
            self._cluster.story.tell(f"{server.name} has its old disk again")
            server.start_with_old_data()

    def check(self) -> None:
        """Fail the story if a node's membership breaks a rule. Without an administrator, members are only
        ever replaced."""
        size, fail = len(self._cluster.nodes), self._cluster.story.fail
        for cluster in self._views() if self._has_lost_any else ():
            if len(cluster.members) != size:
                fail("the cluster has changed its size", f"{cluster}")
            elif len(cluster.voters) < size - 1:
                fail("two members are replaced at once", f"{cluster}")
            for name in self._cluster.nodes:
                server = self._cluster.servers[name]
                if server.member_id in cluster.removed and not server.has_lost_data:
                    fail("a member that has its data was removed", name)

    def _views(self) -> list[ClusterIdentity]:
        return [it for name in self._cluster.nodes if (it := self._cluster.servers[name].membership)]

    def _take(self, server: Server, most: int) -> bool:
        is_node = server.name in self._cluster.nodes
        if not is_node or not server.member_id or (not self.are_replaced and server in self._lost):
            return False
        if len(self._lost) >= most:
            return False
        self._has_lost_any = True
        self._lost[server] = server.member_id
        self._cluster.story.count("disks lost")
        server.lose_data()
        return True

    def _is_back(self, server: Server) -> bool:
        views = self._views()
        is_voter = len(views) == len(self._cluster.nodes) and all(
            server.member_id in it.voters for it in views
        )
        # The old disk may have returned while the leader was already replacing its member.
        nodes = [self._cluster.servers[name] for name in self._cluster.nodes]
        return is_voter and server not in self._shelved and not any(it.is_changing_members for it in nodes)
