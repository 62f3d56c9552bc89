"""Messages of session streams with named fields."""

from typing import NamedTuple

from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.codec import batches_of, read_results_of, reads_of, results_of, written_of
from raftd.shared.session.messages import Batch, Read, ReadResult, Result


class Asked(NamedTuple):
    batches: list[Batch]
    reads: list[Read]


class Answered(NamedTuple):
    results: list[Result]
    read_results: list[ReadResult]


def asked(request: Request) -> Asked:
    return Asked(batches_of(request), [Read._make(read) for read in reads_of(request)])


def written_one_by_one(reply: Reply) -> list[Result]:
    return [result for written in written_of(reply) for result in written.results()]


def answered(reply: Reply) -> Answered:
    return Answered(
        [*map(Result._make, results_of(reply)), *map(Result._make, written_one_by_one(reply))],
        [ReadResult._make(result) for result in read_results_of(reply)],
    )
