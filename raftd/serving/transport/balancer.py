"""The load balancer in front of a port, and the clients that have come through it.

The source address shows whether a connection begins with a PROXY header: NGINX connects from 127.0.79.0/24
when it sends that header. So a proxyd serves both configurations during an upgrade, and never mistakes a
header from a client for one from NGINX.
"""

from raftd.serving.transport.connection import ServedConnection
from raftd.serving.transport.http1 import Http1Connection
from raftd.shared.settings.networks import Networks, contains
from raftd.shared.tasks.clock import current_time


class Balancer:
    """Each connection from `networks` must begin with a PROXY header, and no other may. If the header were
    optional, the clients of a balancer that sends none could send their own."""

    def __init__(self, networks: Networks = ()) -> None:
        self.networks = networks
        self._opened_at: dict[ServedConnection | Http1Connection, float] = {}

    @property
    def connections(self) -> int:
        """The number of open connections, without those whose clients have been asked to move."""
        return len(self._opened_at)

    def is_at(self, host: str) -> bool:
        return bool(self.networks) and contains(self.networks, host)

    def on_opened(self, connection: ServedConnection | Http1Connection) -> None:
        self._opened_at[connection] = current_time()

    def on_closed(self, connection: ServedConnection | Http1Connection) -> None:
        self._opened_at.pop(connection, None)

    def hand_back(self, count: int, opened_before: float) -> set[str]:
        """Ask the clients of up to `count` connections to make their next calls on new connections, for which
        the balancer chooses a server again. Running calls continue. Return the addresses of these clients."""
        movable = [
            connection
            for connection, opened_at in self._opened_at.items()
            if opened_at < opened_before and connection.can_move
        ]
        # Choose evenly spaced connections, because neighbours tend to belong to one program, and to be
        # equally busy.
        chosen = movable[:: max(1, len(movable) // count)][:count]
        for connection in chosen:
            self.on_closed(connection)
            connection.ask_to_move()
        return {connection.peer for connection in chosen}
