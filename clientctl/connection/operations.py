"""Carries a client's operations to its server: on the session stream, or by unary calls if the server has no
sessions, as etcd.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

from clientctl.config import ClientLimits
from clientctl.connection import link as links
from clientctl.connection import unary
from clientctl.connection.pipeline_driver import PipelineDriver
from clientctl.connection.shared_link import SharedLink
from clientctl.errors import KeyValueError, error_of_read, error_of_result
from clientctl.session_stream.pipeline import Pipeline
from clientctl.session_stream.reads import WaitingRead
from clientctl.session_stream.session import Session, how_many_fit
from raftd.shared import errors
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.rpc_pb2 import RangeRequest, TxnRequest
from raftd.shared.session_stream.messages import Kind, Outcome, ReadResult, Result

Ended = Callable[[bytes | KeyValueError], None]
"""Takes the end of an operation: the serialized reply, or the exception."""

Begun = tuple[bytes, Ended]
"""An operation that no task waits for: its serialized request, and the callback for its end."""

_Reply = TypeVar("_Reply", bound=Message)


class Operations:
    """Deadlines are on Trio's clock. The methods that wait raise KeyValueError."""

    def __init__(
        self,
        pipeline: Pipeline,
        session: Session,
        driver: PipelineDriver,
        side_link: SharedLink,
        limits: ClientLimits,
    ) -> None:
        self._pipeline = pipeline
        self._session = session
        self._driver = driver
        self._side_link = side_link
        self._limits = limits
        self._seen_revision = 0
        """The highest one that a reply has shown: no serializable read shows an older state."""

    async def write(self, kind: Kind, request: Message, reply: _Reply, deadline: float) -> _Reply:
        """Run one command, and return `reply` with the server's answer in it."""
        # One that is too large for the session stream goes by itself: the server says if it takes that.
        if not self._driver.lacks_sessions and request.ByteSize() <= REQUEST_BYTES_MAX:
            self._driver.wake()
            serialized = request.SerializeToString()
            result = await self._session.execute(kind, serialized, deadline)
            if result.outcome == Outcome.DECIDED and (result.code, result.text) == errors.INVALID_AUTH_TOKEN:
                # The command followed a password change in the log, and the client has signed in since.
                result = await self._session.execute(kind, serialized, deadline)
            if result.code != errors.UNIMPLEMENTED:
                return self._filled(reply, result.body, error_of_result(result))
        return await self._call(request, reply, deadline, is_read=False)

    async def read(
        self, request: RangeRequest | TxnRequest, reply: _Reply, deadline: float, min_revision: int
    ) -> _Reply:
        """Do one read, and return `reply` with the server's answer in it."""
        if not self._driver.lacks_sessions:
            self._driver.wake()
            txn = isinstance(request, TxnRequest)
            if is_serializable(request):
                min_revision = max(min_revision, self._seen_revision)
            result = await self._pipeline.read(
                request.SerializeToString(), deadline, txn=txn, min_revision=min_revision
            )
            if result.code != errors.UNIMPLEMENTED:
                if result.code == errors.UNAVAILABLE:
                    self._seen_revision = 0  # the cluster may have been restored from an older backup
                return self._filled(reply, result.body, error_of_read(result))
        return await self._call(request, reply, deadline, is_read=True)

    async def ask(self, request: Message, reply: _Reply, deadline: float) -> _Reply:
        """Do a request that changes nothing and that sessions do not carry."""
        return await self._call(request, reply, deadline, is_read=True)

    def _filled(self, reply: _Reply, body: bytes, error: KeyValueError | None) -> _Reply:
        """Parse the server's answer into `reply`, or raise `error`."""
        if error is not None:
            raise self._explained(error)
        reply.ParseFromString(body)
        self._seen_revision = max(self._seen_revision, cast(Any, reply).header.revision)
        return reply

    # Without waiting

    def begin_writes(self, kind: Kind, writes: Sequence[Begun], deadline: float) -> int:
        """Begin as many commands as there is room for, from the first on, and return their count.

        The callbacks of the others are never called.
        """
        self._driver.wake()
        wanted = [(kind, request, deadline, partial(self._finish_write, ended)) for request, ended in writes]
        return len(self._session.begin_all(wanted))

    def _finish_write(self, ended: Ended, result: Result) -> None:
        _, _, code, _, body, outcome = result
        if code == errors.OK and outcome == Outcome.DECIDED:
            ended(body)
        else:
            error = error_of_result(result)
            assert error is not None, result
            ended(self._explained(error))

    def begin_reads(self, reads: Sequence[Begun], deadline: float) -> int:
        """Begin reads as `begin_writes` begins commands. The requests are serialized RangeRequests."""
        self._driver.wake()
        sizes = [len(request) for request, _ in takewhile(_fits_alone, reads)]
        count = how_many_fit(sizes, self._pipeline.has_room)

        def finish(results: Sequence[ReadResult]) -> None:
            for number, code, text, body in results:
                _, ended = reads[number]
                if code == errors.OK:
                    ended(body)
                else:
                    error = error_of_read(ReadResult(number, code, text, body))
                    assert error is not None, results
                    ended(self._explained(error))

        if count:
            wanted = [
                WaitingRead(number, request, False, 0, deadline)
                for number, (request, _) in enumerate(reads[:count])
            ]
            self._pipeline.take_reads(wanted, finish)
        return count

    async def _call(self, request: Message, reply: _Reply, deadline: float, *, is_read: bool) -> _Reply:
        """Answer a request by a unary call: sessions do not carry it, or the server has none."""
        shared_link = self._driver.link if self._driver.lacks_sessions else self._side_link
        method = links.METHOD_OF[type(request)]
        try:
            answer = await unary.call(shared_link, self._limits, method, request, deadline, is_read=is_read)
        except KeyValueError as error:
            raise _explained(error, shared_link.last_error) from None
        assert isinstance(answer, type(reply))
        return answer

    def _explained(self, error: KeyValueError) -> KeyValueError:
        return _explained(error, self._driver.why_no_answer())


def _fits_alone(operation: Begun) -> bool:
    return len(operation[0]) <= REQUEST_BYTES_MAX


def _explained(error: KeyValueError, reason: str | None) -> KeyValueError:
    """Add `reason` to the error if it is a timeout of this client's. Other errors have a server's reason."""
    if (error.code, error.text) != errors.TIMEOUT or reason in (None, "", error.text):
        return error
    return type(error)(error.code, f"{error.text}: {reason}")
