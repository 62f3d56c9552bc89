"""A logged-in user's links: one for each link of the proxy, created on first use."""

from collections.abc import Iterator, Mapping

import trio

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused
from proxyd.cluster.user_streams import UserLink


class UserLinks(Mapping[str, UserLink]):
    """A user's links, by address. The arguments are passed to `UserLink`."""

    def __init__(
        self,
        table: LeaderTable,
        shared: Mapping[str, NodeLink],
        credentials: Mapping[str, str],
        refused: Refused,
    ) -> None:
        self._table = table
        self._shared = shared
        self._credentials = credentials
        self._refused = refused
        self._links: dict[str, UserLink] = {}
        self._nursery: trio.Nursery | None = None

    @property
    def links(self) -> Mapping[str, NodeLink]:
        return self

    def __getitem__(self, address: str) -> UserLink:
        if address not in self._shared:
            raise KeyError(address)
        link = self._links.get(address)
        if link is None:
            link = UserLink(address, self._table, self._shared, self._credentials, self._refused)
            self._links[address] = link
            if self._nursery is not None:
                self._nursery.start_soon(link.run)
        return link

    def __iter__(self) -> Iterator[str]:
        return iter(self._shared)

    def __len__(self) -> int:
        return len(self._shared)

    async def run(self) -> None:
        """Run the links until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                for link in self._links.values():
                    self._nursery.start_soon(link.run)
                await trio.sleep_forever()
        finally:
            self._nursery = None
