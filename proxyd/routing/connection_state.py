"""What a proxy tracks per client connection, so that its serializable reads never go back in time."""

import itertools
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftd.shared.budgets import OPERATIONS
from raftd.shared.session.fast_codec import revision_of

CONNECTIONS_MAX: Final = OPERATIONS // 4
"""The client connections whose state is kept; the least recently used one is dropped."""


@dataclass(slots=True, eq=False)
class ConnectionState:
    """The node that serves a client connection's serializable reads, and the highest revision that the
    connection has seen. `number` identifies the connection to the nodes, which take turns between the reads
    of different connections."""

    node: int = 0
    revision: int = 0
    reads: int = 0
    """Unary reads in flight."""
    number: int = field(default_factory=partial(next, itertools.count(1)))

    def on_replies(self, replies: Iterable[bytes]) -> None:
        """Record the revisions of serialized replies that go to the client."""
        for reply in replies:
            self.revision = max(self.revision, revision_of(reply))


class ConnectionStates:
    """The states of unary callers' connections by peer address, in a bounded LRU cache."""

    def __init__(self) -> None:
        self._by_peer: OrderedDict[str, ConnectionState] = OrderedDict()

    def of(self, peer: str) -> ConnectionState:
        connection = self._by_peer.get(peer)
        if connection is None:
            connection = self._by_peer[peer] = ConnectionState()
            if len(self._by_peer) > CONNECTIONS_MAX:
                self._by_peer.popitem(last=False)
        else:
            self._by_peer.move_to_end(peer)
        return connection
