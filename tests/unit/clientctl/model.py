"""A model of the replicated side of sessions: one log, executed in order, exactly once.

`Cluster` is the state that all nodes agree on. `Upstream` is one stream to it. Messages on it may be delayed,
lost, or executed long after the stream broke, as the entries of a deposed leader may be.
"""

from dataclasses import dataclass, field

from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import PutResponse, ResponseHeader
from raftd.shared.pb.session_pb2 import Registered, Reply, Request
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Read, ReadResult, Result
from tests.support.session_messages import asked


@dataclass
class StoredSession:
    """One session in the replicated state."""

    first_outstanding: int = 0
    results: dict[int, Result] = field(default_factory=dict)


@dataclass
class Cluster:
    """The state machine: which requests ran, in order, and the sessions."""

    executed: list[bytes] = field(default_factory=list)
    sessions: dict[int, StoredSession] = field(default_factory=dict)
    next_session: int = 1 << 16

    def apply(self, session: int, first_outstanding: int, command: Command) -> Result:
        """Execute one command of the log."""
        if command.kind == Kind.REGISTER:
            self.next_session += 1
            self.sessions[self.next_session] = StoredSession()
            body = Registered(session=self.next_session).SerializeToString()
            return Result(sequence=command.sequence, body=body)
        found = self.sessions.get(session)
        if found is None:
            return self._without_effect(session, command, Outcome.SESSION_EXPIRED, "session expired")
        found.first_outstanding = max(found.first_outstanding, first_outstanding)
        for number in [number for number in found.results if number < found.first_outstanding]:
            del found.results[number]
        if command.sequence < found.first_outstanding:
            return self._without_effect(session, command, Outcome.UNKNOWN, "already acknowledged")
        if command.sequence not in found.results:
            self.executed.append(command.request)
            body = PutResponse(header=ResponseHeader(revision=len(self.executed))).SerializeToString()
            found.results[command.sequence] = Result(session=session, sequence=command.sequence, body=body)
        return found.results[command.sequence]

    def read(self, read: Read) -> ReadResult:
        """Answer a read with what was executed so far, as text."""
        return ReadResult(id=read.id, body=b",".join(self.executed))

    def serve(self, request: Request) -> Reply:
        """Answer a message at once, as an undisturbed leader does."""
        results = [
            self.apply(batch.session, batch.first_outstanding, command)
            for batch in asked(request).batches
            for command in batch.commands
        ]
        return encode_reply(results=results, read_results=[self.read(read) for read in asked(request).reads])

    @staticmethod
    def _without_effect(session: int, command: Command, outcome: Outcome, text: str) -> Result:
        return Result(
            session=session,
            sequence=command.sequence,
            code=errors.FAILED_PRECONDITION,
            text=text,
            outcome=outcome,
        )


@dataclass
class Upstream:
    """One stream to the cluster. `waiting` has the commands that were sent and not yet executed."""

    cluster: Cluster
    waiting: list[tuple[Batch, Command]] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)

    def send(self, request: Request) -> None:
        """Take a message."""
        for batch in asked(request).batches:
            self.waiting += [(batch, command) for command in batch.commands]
        self.reads += asked(request).reads

    def execute(self, position: int) -> Result:
        """Execute one of the waiting commands; its result may or may not reach the client."""
        batch, command = self.waiting.pop(position)
        return self.cluster.apply(batch.session, batch.first_outstanding, command)
