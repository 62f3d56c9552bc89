"""A proxy's side of `raftd.serving.frontend.unary_writes`."""

from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.connection_state import ConnectionStates
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from raftd.serving.frontend.unary_writes import UnaryWrites
from raftd.shared import errors
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.session.pipeline import Pipeline


class Writes(UnaryWrites):
    """The writes of one user's unary calls."""

    def __init__(self, table: LeaderTable, pipeline: Pipeline, connections: ConnectionStates) -> None:
        super().__init__(pipeline)
        self._table = table
        self._connections = connections

    def _deadline(self, deadline: float) -> float:
        return waiting_deadline(self._table, deadline)

    def _timeout_error(self) -> errors.Error:
        return timeout_error(self._table)

    def _complete_reply(self, body: bytes, peer: str) -> bytes:
        connection = self._connections.of(peer)
        connection.revision = max(connection.revision, revision_of(body))
        return body
