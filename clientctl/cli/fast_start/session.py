"""Executes one write in a session of its own, over a blocking connection."""

from contextlib import suppress
from typing import Final

from google.protobuf.message import Message

from clientctl.cli.fast_start.connection import BlockingConnection
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import session_pb2
from raftd.shared.pb.rpc_pb2 import RangeRequest, TxnRequest
from raftd.shared.session.codec import encode_request, results_of, written_of
from raftd.shared.session.kinds import Kind
from raftd.shared.session.messages import Batch, Command, Result

_STREAM: Final = session_pb2.DESCRIPTOR.services_by_name["Session"].methods_by_name["Stream"]
_FIRST: Final = 1
"""The sequence number of a session's first command."""
_CLOSE_S: Final = 0.1


class OneWrite:
    """Registers a session, executes one write in it, and closes the session."""

    def __init__(self, kind: Kind, request: Message) -> None:
        self._kind, self._request = kind, request
        self.session_in_doubt: tuple[int, int] | None = None
        """If the write may have been executed: the session and its cluster id. The full client repeats the
        write there as the first command, so that it takes effect only once."""

    @property
    def is_repeatable(self) -> bool:
        """False if a server may not keep the reply for a retry, or the request is too large for a session."""
        return not _returns_values(self._request) and self._request.ByteSize() <= REQUEST_BYTES_MAX

    def execute(self, connection: BlockingConnection) -> bytes:
        """Return the serialized reply. Raises OSError unless the write has succeeded."""
        # For one write, a hop through a follower costs less than a connection to the leader.
        connection.begin(_STREAM, {RELAY_COMMANDS: "true"})
        registered = session_pb2.Registered.FromString(
            _body_if_ok(_send_and_wait(connection, 0, _FIRST, Kind.REGISTER))
        )
        session = registered.session
        self.session_in_doubt = session, registered.cluster_id
        result = _send_and_wait(connection, session, _FIRST, self._kind, self._request.SerializeToString())
        if result.outcome == Outcome.NOT_DONE:
            self.session_in_doubt = None
        reply = _body_if_ok(result)
        with suppress(OSError):  # if closing fails, the session expires by itself
            _send_and_wait(connection, session, _FIRST + 1, Kind.CLOSE, timeout_s=_CLOSE_S)
        return reply


def _returns_values(request: Message) -> bool:
    """True if the reply to a request may hold keys and values, and so be of any size."""
    if isinstance(request, TxnRequest):
        operations = (*request.success, *request.failure)
        return any(_returns_values(part) for operation in operations for _, part in operation.ListFields())
    return isinstance(request, RangeRequest) or getattr(request, "prev_kv", False)


def _send_and_wait(
    connection: BlockingConnection,
    session: int,
    number: int,
    kind: Kind,
    request: bytes = b"",
    timeout_s: float = 0,
) -> Result:
    """Send a command, and return its result. Raises OSError."""
    command = Command(number, kind, request, max(1, int(1000 * connection.set_timeout(timeout_s))))
    connection.send(encode_request([Batch.of(session, number if session else 0, [command])]))
    while True:
        reply = connection.receive()
        try:
            results = results_of(reply) + [result for puts in written_of(reply) for result in puts.results()]
        except Status as malformed:
            raise ConnectionError(malformed.text) from None
        for result in results:
            if (result.session, result.sequence) == (session, number):
                return result
        if reply.HasField("not_leader"):
            raise ConnectionError("the server does not accept writes")


def _body_if_ok(result: Result) -> bytes:
    if result.code or result.outcome != Outcome.DEFINITE:
        raise OSError(result.text)
    return result.body
