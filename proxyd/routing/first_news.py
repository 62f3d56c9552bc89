"""Holds calls that depend on information that the proxy has not yet received since it started."""

from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from proxyd.routing.failover import pause
from raftd.shared.tasks.clock import current_time


async def until_users_known(table: LeaderTable, deadline: float) -> None:
    """Wait until the table shows whether authentication is enabled, or until all endpoints have refused the
    proxy. Raises Status, which clients retry, shortly before the caller's deadline."""
    deadline = waiting_deadline(table, deadline)
    while not (table.knows_users or table.no_endpoint):
        if current_time() >= deadline:
            raise timeout_error(table).not_done()
        await pause(table, deadline)
