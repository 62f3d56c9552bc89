"""Clients' records of their calls and watches, in etcd's messages."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from google.protobuf import text_format
from google.protobuf.message import Message

from raftd.shared.pb.kv_pb2 import Event
from tests.harness.histories.facts import Facts


class Outcome(Enum):
    ANSWERED = "answered"
    NOT_DONE = "not done"
    NO_LEASE = "lease not found"
    UNKNOWN = "unknown"


class Credentials(NamedTuple):
    """Who calls. `password` is the one for which `token` was issued, no later than `issued_by`; None if a
    library hides both."""

    user: str = ""
    password: str | None = None
    token: str = ""
    issued_by: float = math.inf


@dataclass(eq=False, slots=True)
class Call:
    """A Put, Range, DeleteRange, Txn, LeaseGrant, LeaseRevoke or LeaseKeepAlive, with all its repetitions."""

    client: str
    request: Message
    begun: float
    ended: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    response: Message | None = None
    credentials: Credentials = field(default_factory=Credentials)
    error: tuple[int, str] | None = None
    """Status code and text."""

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
    user: str = ""

    @property
    def events(self) -> list[Event]:
        return [event for delivery in self.deliveries for event in delivery.events]


class Hold(NamedTuple):
    """A client was told that it holds a lock or leads an election, and relied on that until `ended`."""

    client: str
    name: bytes
    requested_at: float
    begun: float
    ended: float


class Jump(NamedTuple):
    """Cluster time jumped ahead."""

    at: float
    seconds: float


class Lag(NamedTuple):
    """From `begun` to `ended`, a node did not know of the change of users or roles at `changed_at`."""

    begun: float
    ended: float
    changed_at: float
    has_quorum: bool


@dataclass(slots=True)
class History:
    """All calls that may have changed a store since it was empty, and any reads and watches."""

    calls: list[Call] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    queues: tuple[bytes, ...] = ()
    """Key prefixes of locks, elections and schedules. Servers and libraries write these, unrecorded."""
    jumps: list[Jump] = field(default_factory=list)
    facts: Facts = field(default_factory=Facts)
    """Users and permissions: see `tests.harness.histories.access`."""
    lags: list[Lag] | None = None
    """None if they were not recorded: a serializable read may then be checked against any former policy."""

    def policy_since(self, call: Call, *, needs_quorum: bool) -> float:
        """Return the earliest time whose users and roles may have decided a call. With `needs_quorum`, a node
        uses its own only after it has lost its quorum."""
        if self.lags is None:
            return call.begun if needs_quorum else -math.inf
        lags = [it for it in self.lags if it.begun <= call.ended and call.begun <= it.ended]
        return min([call.begun, *(it.changed_at for it in lags if not (needs_quorum and it.has_quorum))])

    def next_jump(self, after: float) -> float:
        """Return when cluster time next jumps, which may end every lease."""
        return min((jump.at for jump in self.jumps if jump.at >= after), default=math.inf)

    def begin(self, client: str, request: Message, now: float) -> Call:
        call = Call(client, request, now)
        self.calls.append(call)
        return call


def one_line(message: Message) -> str:
    return f"{message.DESCRIPTOR.name}({text_format.MessageToString(message, as_one_line=True)})"
