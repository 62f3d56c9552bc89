"""Helpers that fill `PendingOperations` and send its messages."""

from collections.abc import Sequence

from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.commands import Finish, each_of
from raftd.shared.session.limits import PipelineLimits
from raftd.shared.session.messages import Kind, Outcome, ReadResult, Result
from raftd.shared.session.pending import PendingOperations
from raftd.shared.session.reads import WaitingRead
from tests.support.session_messages import asked

INF = float("inf")


def operations(limits: PipelineLimits | None = None, *, keep_reads: bool = True) -> PendingOperations:
    return PendingOperations(limits or PipelineLimits(), lambda: 1.0, keep_reads=keep_reads)


def into(results: list[Result]) -> Finish:
    return lambda found: results.extend(Result._make(result) for result in each_of(found))


def add(
    pending: PendingOperations,
    sequence: int,
    results: list[Result],
    *,
    session: int = 7,
    first_outstanding: int = 1,
    deadline: float = INF,
    request: bytes = b"r",
) -> None:
    command = (sequence, Kind.PUT, request, deadline)
    pending.commands.take(session, first_outstanding, [command], into(results))


def add_read(
    pending: PendingOperations,
    results: list[ReadResult],
    *,
    read_id: int = 0,
    deadline: float = INF,
    request: bytes = b"r",
    txn: bool = False,
    min_revision: int = 0,
) -> None:
    def finish(found: Sequence[ReadResult]) -> None:
        results.extend(ReadResult._make(result) for result in found)

    pending.reads.take([WaitingRead(read_id, request, txn, min_revision, deadline)], finish)


def answer(outcome: Outcome, code: int, sequence: int = 1) -> Reply:
    return encode_reply(
        results=[Result(session=7, sequence=sequence, outcome=outcome, code=code, text="text")]
    )


def sequences(request: Request | None) -> list[tuple[int, list[int]]]:
    assert request is not None
    return [(batch.session, [c.sequence for c in batch.commands]) for batch in asked(request).batches]


# Messages
