"""What a proxy tracks per client connection, so that its serializable reads never go back in time."""

import itertools
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from proxyd import config
from raftd.shared.session_stream.fast_codec import revision_of


@dataclass(slots=True, eq=False)
class ConnectionState:
    """The node of one client connection, and the highest revision that it has seen. At the nodes connections
    take turns, by `number`."""

    node: int = 0
    revision: int = 0
    reads: int = 0
    """Linearizable ones that are under way."""
    number: int = field(default_factory=partial(next, itertools.count(1)))

    def saw(self, replies: Iterable[bytes]) -> None:
        """Note serialized etcd replies that go to the client."""
        for reply in replies:
            self.revision = max(self.revision, revision_of(reply))


class ConnectionStates:
    """The connections of unary callers by peer address, up to a bound."""

    def __init__(self) -> None:
        self._by_peer: OrderedDict[str, ConnectionState] = OrderedDict()

    def of(self, peer: str) -> ConnectionState:
        connection = self._by_peer.get(peer)
        if connection is None:
            connection = self._by_peer[peer] = ConnectionState()
            if len(self._by_peer) > config.MAX_CONNECTIONS_REMEMBERED:
                self._by_peer.popitem(last=False)
        else:
            self._by_peer.move_to_end(peer)
        return connection
