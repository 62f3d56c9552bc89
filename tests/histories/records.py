"""What clients note of their calls and watches, in etcd's messages."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from google.protobuf import text_format
from google.protobuf.message import Message

from raftd.shared.kv_pb2 import Event


class Outcome(Enum):
    ANSWERED = "answered"
    NOT_DONE = "not done"
    NO_LEASE = "lease not found"
    UNKNOWN = "unknown"


@dataclass(eq=False, slots=True)
class Call:
    """A Put, Range, DeleteRange, Txn, LeaseGrant, LeaseRevoke or LeaseKeepAlive, with all its repetitions."""

    client: str
    request: Message
    begun: float
    ended: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    response: Message | None = None

    def answer(self, response: Message, now: float) -> None:
        self.outcome, self.response, self.ended = Outcome.ANSWERED, response, now

    def refuse(self, now: float, outcome: Outcome = Outcome.NOT_DONE) -> None:
        """Note an error. A call of unknown outcome may take effect at any later time."""
        self.outcome, self.ended = outcome, now

    def __str__(self) -> str:
        result = self.outcome.value if self.response is None else one_line(self.response)
        return f"{self.client} {self.begun:.4f} to {self.ended:.4f} {one_line(self.request)} → {result}"


@dataclass(frozen=True, slots=True)
class Delivery:
    """The events of whole revisions, or the notice that all up to the revision `progress` were delivered."""

    at: float
    events: Sequence[Event] = ()
    progress: int = 0


@dataclass(slots=True)
class Watch:
    """A watch without filters. One that named no revision starts behind that of its first response.

    `caught_up` demands that it has seen everything up to the end of the history.
    """

    client: str
    key: bytes
    range_end: bytes
    start_revision: int
    deliveries: list[Delivery] = field(default_factory=list)
    caught_up: bool = False

    @property
    def events(self) -> list[Event]:
        return [event for delivery in self.deliveries for event in delivery.events]


@dataclass(slots=True)
class History:
    """All calls that may have changed a store since it was empty, and any reads and watches."""

    calls: list[Call] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)

    def begin(self, client: str, request: Message, now: float) -> Call:
        call = Call(client, request, now)
        self.calls.append(call)
        return call


def one_line(message: Message) -> str:
    return f"{message.DESCRIPTOR.name}({text_format.MessageToString(message, as_one_line=True)})"
