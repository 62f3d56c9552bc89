"""Sends a client's operations on the session stream, or as unary calls if the server has no sessions
(etcd)."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, cast

from google.protobuf.message import Message

from clientctl.config import ClientLimits
from clientctl.connection import link as links
from clientctl.connection import unary
from clientctl.connection.fork_detection import Seen
from clientctl.connection.pipeline_driver import PipelineDriver
from clientctl.connection.shared_link import SharedLink
from clientctl.errors import KeyValueError, error_of_read, error_of_result
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)
from raftd.shared.reasons import Reason
from raftd.shared.session.messages import Kind, Outcome, ReadResult, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.reads import WaitingRead
from raftd.shared.session.session import Session, how_many_fit
from raftd.shared.tasks.future import Future

Callback = Callable[[bytes | KeyValueError], None]
"""A callback that receives an operation's serialized reply, or its exception."""

CallbackRequest = tuple[bytes, Callback]
"""A callback-based operation: its serialized request and its callback."""


class Operations:
    """Routes each operation to the session stream or a unary call. Deadlines are on Trio's clock. The async
    methods raise KeyValueError."""

    def __init__(
        self,
        pipeline: Pipeline,
        session: Session,
        driver: PipelineDriver,
        side_link: SharedLink,
        limits: ClientLimits,
        seen: Seen,
    ) -> None:
        self._pipeline = pipeline
        self._session = session
        self._driver = driver
        self._side_link = side_link
        self._limits = limits
        self._seen = seen
        """Serializable reads never return a state older than the revision recorded here."""

    async def write[Reply: Message](
        self, kind: Kind, request: Message, reply: Reply, deadline: float
    ) -> Reply:
        """Execute one command, and return its reply. `reply` is an empty message of the expected type."""
        # A request too large for the session stream is sent as a unary call, and the server applies its own
        # limit.
        if not self._driver.lacks_sessions and request.ByteSize() <= REQUEST_BYTES_MAX:
            self._driver.wake()
            serialized = request.SerializeToString()
            result = await self._session.execute(kind, serialized, deadline)
            if result.code and _has_invalid_token(result):
                # A password change invalidated the token before the command was applied. The client has
                # logged in again since, so send the command once more.
                result = await self._session.execute(kind, serialized, deadline)
            if result.code != errors.UNIMPLEMENTED:
                return self._parse_reply(reply, result.body, error_of_result(result))
        return await self._call_unary(request, reply, deadline, is_read=False)

    def can_send_with_a_grant(self, txn: TxnRequest) -> bool:
        """True if `grant_with_txn` would send this transaction at once, in a session."""
        has_session = bool(self._session.id) and not self._driver.lacks_sessions
        return has_session and self._pipeline.is_connected and txn.ByteSize() <= REQUEST_BYTES_MAX

    async def grant_with_txn(
        self, grant: LeaseGrantRequest, txn: TxnRequest, deadline: float
    ) -> tuple[LeaseGrantResponse, TxnResponse | None]:
        """Send a grant and a transaction that uses its lease together, so that they share one log write.
        Raises the grant's error. If the transaction fails, its reply is None, and its outcome unknown."""
        self._driver.wake()
        answers = Future[Result](), Future[Result]()
        withdrawals = self._session.begin_together(
            [
                (Kind.LEASE_GRANT, grant.SerializeToString(), deadline, answers[0].set),
                (Kind.TXN, txn.SerializeToString(), deadline, answers[1].set),
            ]
        )
        try:
            grant_result, txn_result = [cast(Result, await answer.wait()) for answer in answers]
        finally:
            for answer, withdraw in zip(answers, withdrawals, strict=True):
                if answer.value is None:
                    withdraw()
        if _has_invalid_token(grant_result) or grant_result.code == errors.UNIMPLEMENTED:
            return await self.write(Kind.LEASE_GRANT, grant, LeaseGrantResponse(), deadline), None
        lease = self._parse_reply(LeaseGrantResponse(), grant_result.body, error_of_result(grant_result))
        if error_of_result(txn_result):
            return lease, None
        return lease, self._parse_reply(TxnResponse(), txn_result.body, error=None)

    async def read[Reply: Message](
        self, request: RangeRequest | TxnRequest, reply: Reply, deadline: float, min_revision: int
    ) -> Reply:
        """Execute one read, and return its reply. `reply` is an empty message of the expected type."""
        if not self._driver.lacks_sessions:
            self._driver.wake()
            is_txn = isinstance(request, TxnRequest)
            if is_serializable(request):
                min_revision = max(min_revision, self._seen.revision)
            result = await self._pipeline.read(
                request.SerializeToString(), deadline, txn=is_txn, min_revision=min_revision
            )
            if result.code != errors.UNIMPLEMENTED:
                return self._parse_reply(reply, result.body, error_of_read(result))
        return await self._call_unary(request, reply, deadline, is_read=True)

    async def ask[Reply: Message](self, request: Message, reply: Reply, deadline: float) -> Reply:
        """Execute a read-only request that the session stream does not support."""
        return await self._call_unary(request, reply, deadline, is_read=True)

    async def ask_on[Reply: Message](
        self, operate: Callable[[links.Link], Awaitable[Reply]], deadline: float
    ) -> Reply:
        """Like `ask`, for a function that makes its own call on a connection."""
        try:
            return await unary.attempt(
                self._side_link,
                self._limits,
                lambda link, _: operate(link),
                deadline,
                is_read=True,
                checks_leader=not self._driver.lacks_sessions,
            )
        except KeyValueError as error:
            raise _with_cause(error, self._side_link.last_error) from None

    def _parse_reply[Reply: Message](self, reply: Reply, body: bytes, error: KeyValueError | None) -> Reply:
        """Parse the response body into `reply`, or raise `error`."""
        if error is not None:
            raise self._with_session_cause(error)
        reply.ParseFromString(body)
        self._seen.reply(cast(Any, reply).header)
        return reply

    # Callback-based operations

    def begin_writes(self, kind: Kind, writes: Sequence[CallbackRequest], deadline: float) -> int:
        """Start as many commands as there is capacity for, in order, and return their number.

        The callbacks of the rest are never called.
        """
        self._driver.wake()
        batch = [
            (kind, request, deadline, partial(self._finish_write, callback)) for request, callback in writes
        ]
        return self._session.begin_all(batch)

    def _finish_write(self, callback: Callback, result: Result) -> None:
        _, _, code, _, body, outcome = result
        if code == errors.OK and outcome == Outcome.DEFINITE:
            callback(body)
        else:
            error = error_of_result(result)
            assert error is not None, result
            callback(self._with_session_cause(error))

    def begin_reads(self, reads: Sequence[CallbackRequest], deadline: float) -> int:
        """Like `begin_writes`, for serialized RangeRequests."""
        self._driver.wake()
        sizes = [len(request) for request, _ in takewhile(_within_size_limit, reads)]
        count = how_many_fit(sizes, self._pipeline.has_capacity)

        def finish(results: Sequence[ReadResult]) -> None:
            for number, code, text, body in results:
                _, callback = reads[number]
                if code == errors.OK:
                    callback(body)
                else:
                    error = error_of_read(ReadResult(number, code, text, body))
                    assert error is not None, results
                    callback(self._with_session_cause(error))

        if count:
            batch = [
                WaitingRead(number, request, False, 0, deadline)
                for number, (request, _) in enumerate(reads[:count])
            ]
            self._pipeline.take_reads(batch, finish)
        return count

    async def _call_unary[Reply: Message](
        self, request: Message, reply: Reply, deadline: float, *, is_read: bool
    ) -> Reply:
        """Execute a request as a unary call, because the session stream does not support it or is not
        available."""
        shared_link = self._driver.link if self._driver.lacks_sessions else self._side_link
        method = links.method_of(request)
        try:
            answer = await unary.call(
                shared_link,
                self._limits,
                method,
                request,
                deadline,
                is_read=is_read,
                checks_leader=not self._driver.lacks_sessions,
            )
        except KeyValueError as error:
            raise _with_cause(error, shared_link.last_error) from None
        assert isinstance(answer, type(reply))
        if (header := getattr(answer, "header", None)) is not None:
            self._seen.on_lineage(header.cluster_id)
        return answer

    def _with_session_cause(self, error: KeyValueError) -> KeyValueError:
        if error.reason is Reason.DIAL_TIMED_OUT:
            return _with_cause(error, self._driver.link.last_error)
        return _with_cause(error, self._driver.timeout_cause())


def _has_invalid_token(result: Result) -> bool:
    return result.outcome == Outcome.DEFINITE and errors.INVALID_AUTH_TOKEN.matches(result)


def _within_size_limit(operation: CallbackRequest) -> bool:
    return len(operation[0]) <= REQUEST_BYTES_MAX


def _with_cause(error: KeyValueError, cause: Status | None) -> KeyValueError:
    """Add `cause` to a client-side timeout that has none. Other errors explain themselves."""
    is_timeout = errors.TIMEOUT.matches(error) or error.reason is Reason.DIAL_TIMED_OUT
    if not is_timeout or error.cause is not None or cause is None or errors.TIMEOUT.matches(cause):
        return error
    return error.from_status(error.as_status().because(cause))
