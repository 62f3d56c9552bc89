"""Counts where reads were answered, for the metrics and the status page."""

from proxyd.cluster.leader_table import LeaderTable


class ReadCounters:
    def __init__(self, table: LeaderTable) -> None:
        self._table = table
        self.by_leader = 0
        self.by_followers = 0
        self.retried = 0
        """Reads that a node failed to answer."""

    def on_answered(self, member_id: int, reads: int) -> None:
        self._table.reads_by_member[member_id] += reads
        if self._table.leader is not None and member_id == self._table.leader.member_id:
            self.by_leader += reads
        else:
            self.by_followers += reads
