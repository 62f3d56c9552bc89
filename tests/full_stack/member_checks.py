"""Watches that no voter is removed onto a hung disk, that a cluster is bootstrapped only once, and which one
each proxy serves."""

from proxyd.cluster.leader_table import LeaderTable
from raftd.core.proposal import Proposed
from raftd.core.quorum import majority
from raftd.core.raft import Raft
from tests.full_stack.addresses import host_of, name_of
from tests.full_stack.cluster import Cluster

HUNG_S = 1.0
"""Longer than the leader waits for the remaining voters to write."""


class MemberChecks:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cluster_ids: set[int] = set()
        self.served: dict[str, int] = {}
        """By proxy, the cluster of the last update that it has accepted."""
        change_members, observe = Raft.change_members, LeaderTable.observe

        def change_and_check(raft: Raft, payload: bytes) -> object:
            before, outcome = set(raft.voters), change_members(raft, payload)
            if isinstance(outcome, Proposed) and before - set(raft.voters):
                self._check_remaining(raft.voters)
            return outcome

        def observe_and_note(table: LeaderTable, *arguments: object) -> None:
            observe(table, *arguments)
            name = name_of(cluster.world.running.host)
            self.served[name], cluster.servers[name].table = table.cluster_id, table

        Raft.change_members, LeaderTable.observe = change_and_check, observe_and_note

    def check(self) -> None:
        cluster = self._cluster
        views = filter(None, (cluster.servers[name].membership for name in cluster.nodes))
        self._cluster_ids.update(it.cluster_id for it in views)
        if len(self._cluster_ids) > 1 and not cluster.is_recovering:
            cluster.story.fail("a second cluster was bootstrapped", f"{self._cluster_ids}")

    def _check_remaining(self, voters: tuple[int, ...]) -> None:
        cluster = self._cluster
        cluster.story.count("voters removed")
        remaining = [name for name in cluster.nodes if cluster.servers[name].member_id in voters]
        hung = [name for name in remaining if cluster.disks.hung_for_s(host_of(name)) > HUNG_S]
        if len(voters) - len(hung) < majority(len(voters)):
            cluster.story.fail("the quorum depends on a hung disk", ", ".join(hung))
