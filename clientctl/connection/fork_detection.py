"""Lets a client notice that its cluster was restored or replaced: tracks the lineage that the client has
seen, and asks servers for theirs (`raftd.shared.lineage`). A *lineage* is one unbroken history of a cluster's
data. It is identified by a cluster id, which a restore changes."""

from typing import Final

import trio

from clientctl.connection.link import LEADER_TABLE, Link
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.lineage import Lineage
from raftd.shared.pb.rpc_pb2 import ResponseHeader
from raftd.shared.pb.table_pb2 import TableUpdate, WatchTableRequest
from raftd.shared.transport.stream import StreamEnded

HISTORY_TIMEOUT_S: Final = 3.0
"""How long a client that reconnects waits for a proxy to find its cluster, before it fails over."""


class Seen:
    """The lineage of a client's latest reply, and the highest revision that it has seen in that lineage."""

    def __init__(self) -> None:
        self.cluster_id = 0
        self.revision = 0

    def reply(self, header: ResponseHeader) -> None:
        """Record the header of a reply."""
        self.on_lineage(header.cluster_id)
        self.revision = max(self.revision, header.revision)

    def on_lineage(self, cluster_id: int) -> None:
        """Record that a server belongs to this lineage."""
        if cluster_id not in (0, self.cluster_id):
            self.cluster_id, self.revision = cluster_id, 0


async def first_table(link: Link) -> TableUpdate | None:
    """Return the leader table of the server at `link`, as soon as it names a cluster; None for etcd. Raises
    Status, UNAVAILABLE for a proxy that has not reached any node yet."""
    try:
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            updates: list[TableUpdate] = await stream.receive_all()
            with trio.move_on_after(HISTORY_TIMEOUT_S):
                while not updates[-1].cluster_id:
                    updates = await stream.receive_all()
    except StreamEnded:
        raise Status(errors.UNAVAILABLE, "the leader table has ended") from None
    except Status as status:
        if status.code == errors.UNIMPLEMENTED:
            return None
        raise
    if not updates[-1].cluster_id:
        raise errors.NO_LEADER.status()
    return next(update for update in updates if update.cluster_id)


async def lineage_at(link: Link) -> Lineage | None:
    """Return the lineage of the server at `link`; None for etcd. Raises Status."""
    table = await first_table(link)
    return None if table is None else Lineage.of_table(table)
