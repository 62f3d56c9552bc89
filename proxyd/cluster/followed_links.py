"""Links of a signed-in user to the nodes that this proxy already watches.

What the nodes tell of themselves is the same for all users, so nobody watches it twice.
"""

from collections.abc import Mapping

import trio

from proxyd.cluster.dial import Dial
from proxyd.cluster.endpoints import Endpoints
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink


class FollowedLinks:
    """Has a link of its own for each one that `endpoints` has. `table` is theirs."""

    def __init__(self, endpoints: Endpoints, table: LeaderTable, dial: Dial) -> None:
        self._endpoints = endpoints
        self._table = table
        self._dial = dial
        self._links: dict[str, NodeLink] = {}

    @property
    def links(self) -> Mapping[str, NodeLink]:
        return self._links

    async def run(self) -> None:
        """Run until cancelled."""
        self._links.clear()
        silent: set[str] = set()
        async with trio.open_nursery() as nursery:
            while True:
                present = self._endpoints.links.keys()
                for address in sorted(self._links.keys() - present):
                    self._links.pop(address).close()
                for address in sorted(present - self._links.keys()):
                    link = self._links[address] = NodeLink(address, self._dial)
                    nursery.start_soon(link.run)
                was_silent = silent
                silent = {view.address for view in self._table.live_nodes() if view.silent}
                for address in sorted((silent - was_silent) & self._links.keys()):
                    self._links[address].give_up_reads()
                await self._table.wait_change()
