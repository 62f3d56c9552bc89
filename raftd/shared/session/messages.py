"""The payloads of the session stream (`proto/session.proto`), as tuples that are packed and unpacked in C.

Both ends of the stream use this module. Incoming messages are checked here against the type annotations
below; the receiver validates their meaning.
"""

from collections.abc import Sequence
from types import GenericAlias
from typing import Annotated, Any, Final, NamedTuple, get_type_hints

import msgspec

from raftd.shared.errors import OK, Status
from raftd.shared.outcomes import Outcome as Outcome
from raftd.shared.reason_codec import encode_reason, received_status
from raftd.shared.reasons import Reason
from raftd.shared.session.fast_codec import headers_only, named
from raftd.shared.session.kinds import Kind as Kind

Number = Annotated[int, msgspec.Meta(ge=0)]


class Command(NamedTuple):
    sequence: int
    kind: int
    request: bytes = b""
    """The serialized etcd request, passed unchanged all the way to every node's disk."""
    remaining_ms: int = 0
    """The time left until the caller's deadline; 0 for no deadline."""


class Batch(NamedTuple):
    """Commands of one session in columnar form. Columns are packed, unpacked and processed in C; a tuple per
    command would double the cost at every hop."""

    session: Number
    """0 only for a batch whose one command is a REGISTER."""
    first_outstanding: Number
    """The lowest sequence number whose result the client has not seen. Results below it may be discarded, and
    numbers below it are never executed."""
    sequences: tuple[Number, ...]
    kinds: bytes
    requests: tuple[bytes, ...]
    remaining_ms: tuple[Number, ...]

    @classmethod
    def of(cls, session: int, first_outstanding: int, commands: Sequence[Command]) -> Batch:
        sequences, kinds, requests, remaining_ms = zip(*commands, strict=True) if commands else [()] * 4
        return cls(session, first_outstanding, sequences, bytes(kinds), requests, remaining_ms)

    @property
    def commands(self) -> list[Command]:
        columns = zip(self.sequences, self.kinds, self.requests, self.remaining_ms, strict=True)
        return named(Command, columns)

    def between(self, start: int, end: int) -> Batch:
        """Return a batch with the commands at the indexes from `start` up to `end`."""
        return Batch._make((*self[:2], *(column[start:end] for column in self[2:])))


class Read(NamedTuple):
    id: Number
    """The sender's correlation number on this stream."""
    request: bytes
    """A serialized etcdserverpb.RangeRequest, or with `txn` a serialized read-only TxnRequest."""
    txn: bool = False
    min_revision: Number = 0
    """Serve only from a state of at least this revision (read-your-writes)."""
    remaining_ms: Number = 0
    client: Number = 0
    """The sender's id for the requesting client. Clients are served round-robin, so one with many reads
    delays only itself."""


class Result(NamedTuple):
    """The result of a command. `code` is a gRPC status code; if it is 0 (OK), `body` is the serialized etcd
    response, and otherwise the encoded reason, if there is one."""

    session: Number = 0
    sequence: Number = 0
    code: Number = 0
    text: str = ""
    body: bytes = b""
    outcome: Number = Outcome.DEFINITE

    @property
    def reason(self) -> Reason | None:
        return self.status().reason if self.code else None

    def status(self) -> Status:
        """Return a failed result as an exception that says nothing about an outcome."""
        return received_status(self.code, self.text, self.body.decode("ascii", "replace"))


class Written(NamedTuple):
    """A compact form for the results of successive single-key puts of one session. All succeeded, at
    consecutive revisions, and their replies hold nothing but a header."""

    session: Number
    sequences: tuple[Number, ...]
    first_revision: Number
    header: bytes = b""
    """The serialized header fields other than the revision. Empty in results that come from the log, which
    are identical on all nodes."""

    @property
    def size_bytes(self) -> int:
        """An upper bound on the encoded size."""
        return len(self.header) + _NUMBER_BYTES_MAX * len(self.sequences)

    @property
    def last_revision(self) -> int:
        return self.first_revision + len(self.sequences) - 1

    def results(self) -> list[Result]:
        """Expand into individual results."""
        bodies = headers_only(self.first_revision, len(self.sequences), self.header)
        session, ok, definite = self.session, int(OK), int(Outcome.DEFINITE)
        results = [
            (session, sequence, ok, "", body, definite)
            for sequence, body in zip(self.sequences, bodies, strict=True)
        ]
        return named(Result, results)


class ReadResult(NamedTuple):
    id: Number = 0
    code: Number = 0
    text: str = ""
    body: bytes = b""

    @property
    def reason(self) -> Reason | None:
        return self.status().reason if self.code else None

    def status(self) -> Status:
        """Return a failed result as an exception that says nothing about an outcome."""
        return received_status(self.code, self.text, self.body.decode("ascii", "replace"))


def failure_fields(status: Status) -> tuple[int, str, bytes]:
    """Return the code, text and body with which a result reports this failure."""
    return status.code, status.text, encode_reason(status).encode()


_NUMBER_BYTES_MAX: Final = 9


def _decoder(shape: type) -> msgspec.msgpack.Decoder[list[Any]]:
    """Return a decoder for plain tuples with every field of `shape`. Decoding into `shape` itself would
    accept rows that omit fields with defaults."""
    fields = tuple(get_type_hints(shape, include_extras=True).values())
    rows: Any = GenericAlias(list, (GenericAlias(tuple, fields),))
    return msgspec.msgpack.Decoder(rows)


BATCHES_DECODER: Final = _decoder(Batch)
READS_DECODER: Final = _decoder(Read)
RESULTS_DECODER: Final = _decoder(Result)
WRITTEN_DECODER: Final = _decoder(Written)
READ_RESULTS_DECODER: Final = _decoder(ReadResult)
