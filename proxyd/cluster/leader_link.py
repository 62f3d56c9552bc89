"""Sends one user's commands to the current leader, on a stream that opens on first use.

The stream shares the connection of the node's link, so it is ready as soon as the leader table names a new
leader. All commands that the old leader left unanswered are resent with their old sequence numbers; the
replicated sessions deduplicate them. Commands come from proxyd's own sessions (`proxyd.routing.writes`) and
from clients' streams (`proxyd.services.relay`). While the leader is unreachable, a follower relays the
commands.
"""

from collections.abc import Mapping

import trio

from proxyd.cluster.leader_table import Leader, LeaderTable
from proxyd.cluster.node_link import MOVED, NodeLink, end_if_refused, redial_pause_s
from proxyd.cluster.permanent_errors import Refused, ignore
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.session.driver import SESSION_STREAM, Attempt, keep_driving
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.pipeline import DriveResult, Pipeline


class LeaderLink:
    """One user's session stream to the leader. `pipeline` accepts commands at any time; `run` sends them
    while a leader is known."""

    def __init__(self, table: LeaderTable, links: Mapping[str, NodeLink], refused: Refused = ignore) -> None:
        self.pipeline = Pipeline(SERVER_LIMITS, network_s=lambda: table.write_network_s)
        self._table = table
        self._links = links
        self._refused = refused
        self._last_route = self._route()

    def _route(self) -> tuple[Leader | None, str | None]:
        return self._table.leader, self._table.write_address()

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pipeline.run)
            await keep_driving(self.pipeline, self)

    async def next_attempt(self) -> Attempt:
        """See `raftd.shared.session.driver.Route`."""
        await self.pipeline.wait_for_work()
        table = self._table
        self._last_route = self._route()
        link = self._links.get(table.write_address() or "")
        if link is None:
            raise MOVED.status()
        # While there is no leader, stay with the old one: it alone may know a command's outcome.
        is_current = table.as_long_as(lambda: table.leader is None or self._route() == self._last_route)
        metadata = None if link.address == table.leader_address() else {RELAY_COMMANDS: "true"}
        return Attempt(link.stream(SESSION_STREAM, metadata=metadata), is_current)

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        end_if_refused(self.pipeline, result.error, self._refused)
        # Pause before the next attempt, but only until the leader or the address for writes changes.
        with self._table.as_long_as(lambda: self._route() == self._last_route):
            await trio.sleep(redial_pause_s())
        return True
