"""Notices when the servers at the client's endpoints may have switched to another *lineage*: another history
of the data, as after a restore."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Self

from clientctl.client import Client
from clientctl.connection.subscription import Stage
from clientctl.tools.backup.errors import Diverged, Replaced
from clientctl.tools.backup.lineage import current_header, read_cluster
from clientctl.watch import Watch
from raftd.shared.lineage import Lineage
from raftd.shared.pb.rpc_pb2 import ResponseHeader


@dataclass(frozen=True, slots=True)
class Source:
    """The cluster that is being backed up. Its methods raise Diverged once a different cluster may be
    answering.

    If the servers report a `lineage`, the cluster id in each reply reveals a change. Servers without one may
    keep their id when they are restored or forced into a new cluster. But that breaks the connection or,
    behind a proxy, changes the term. So for such servers, a broken connection or a new term counts as a
    possible change.
    """

    client: Client
    cluster_id: int
    lineage: Lineage | None
    term: int
    sentinel: Watch
    """A watch that detects a broken connection. It filters out all events, so it is recreated only if the
    stream that carries all watches is lost."""

    @classmethod
    @asynccontextmanager
    async def open(cls, client: Client) -> AsyncIterator[Self]:
        """Identify the cluster that `client` talks to, and yield it as a `Source`. Raises KeyValueError or
        Diverged."""
        await current_header(client)  # a plain call fails with a more helpful error than a watch
        async with client.watch(b"\0", filters=("noput", "nodelete")) as sentinel:
            header, lineage = await read_cluster(client)
            yield cls(client, header.cluster_id, lineage, header.raft_term, sentinel)

    async def revision(self) -> int:
        """Return the cluster's revision. Raises Diverged or KeyValueError."""
        header = await current_header(self.client)
        self._check(header, header.raft_term != self.term)
        return header.revision

    def check(self, header: ResponseHeader) -> None:
        """Raise Diverged unless a watch response is of this lineage."""
        # A response from a proxy's buffer may have an earlier term.
        self._check(header, header.raft_term > self.term)

    def _check(self, header: ResponseHeader, has_other_term: bool) -> None:
        if header.cluster_id != self.cluster_id:
            raise Replaced(f"cluster {header.cluster_id:x} has replaced cluster {self.cluster_id:x}")
        is_connected = self.sentinel.stage is Stage.LIVE and self.sentinel.creations == 1
        if self.lineage is None and (has_other_term or not is_connected):
            raise Diverged("the connection or the leader has changed: comparing the cluster with the backup")
