"""A read request, as services submit it to the node: a function to run, a cost class, and the state that the
read must see."""

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from enum import Enum

from google.protobuf.message import Message

from raftd.kv.schema.tables import Reader
from raftd.shared import errors
from raftd.shared.http2.chunks import Serialized
from raftd.shared.tasks.future import Future

Replies = list[bytes | None]
"""The replies to a batch of gets; None for a key that the user may not read."""


class Cost(Enum):
    """How much work a read may be, judging by its request."""

    SMALL = "a few keys, or a page with a small limit"
    RANGE = "a range or transaction of unknown size"
    SCAN = "a whole table, which is not worth an attempt on the event loop"


class Budget(Enum):
    """How much work one attempt may do. A read that exceeds it is retried with the next larger budget."""

    INLINE = "a few thousand rows, because the event loop is blocked meanwhile"
    WORKER = "any amount of time, but no large reply"
    UNLIMITED = "large replies too, built one at a time"


@dataclass(slots=True, eq=False)
class Read[R: (bytes, Replies, Serialized)]:
    """One read, which may answer several requests. `R` is the type of its reply."""

    run: Callable[[Reader, Budget], R | None]
    """Returns the serialized reply, or None if that would exceed the budget. Called on any thread."""
    done: Callable[[R | Exception], None] = lambda _: None
    """Called once on the Trio thread, with the reply or with what `run` raised."""
    cost: Cost = Cost.SMALL
    count: int = 1
    """The number of requests that `run` answers together."""
    linearizable: bool = True
    confirms_only: bool = False
    """Skip `run`, and reply b"" as soon as a quorum has confirmed the leader."""
    needs_flush: bool = False
    """Wait until the state is flushed too, for callers that read or measure LMDB's file."""
    is_inline_only: bool = False
    """Fail with FETCH_SEPARATELY if the event loop cannot answer, so that the caller sends a separate
    call."""
    min_revision: int = 0
    """The read waits until this revision is applied, so that a client sees its own writes."""
    named_revision: int = 0
    """The highest revision that the request asks for. A serializable read that is ahead of this member takes
    part in a ReadIndex round, since another member may have acknowledged that revision."""
    min_applied_index: int = 0
    """Like `min_revision`, but also covers writes that create no revision."""
    deadline: float = math.inf
    """On Trio's clock. Reset to infinity when execution starts."""
    client: Hashable = None
    """Clients are served round-robin."""
    has_capacity: Callable[[], bool] = lambda: True
    """Backpressure: while it returns False, the read waits for `ReadScheduler.resume`."""
    internal: bool = False
    """Issued by the node itself: it is not counted, and runs even if the node's data is known to be
    corrupt."""
    origin: tuple[str, str, Message] | None = None
    """The client's name, the operation and the request, for the log of slow reads."""
    running_s: float = 0.0
    """The time that `run` has taken, across all attempts."""
    retries: int = 0
    is_abandoned: bool = False
    """Set by a caller that no longer waits; `done` is then not called."""


def read_nothing(reader: Reader, budget: Budget) -> bytes:
    """The body of a barrier: a read that only waits for its state."""
    return b""


async def run_read[R: (bytes, Replies, Serialized)](submit: Callable[[Read[R]], None], read: Read[R]) -> R:
    """Submit a read and return its reply. Raises what the read raises, or Status at its deadline.

    The scheduler removes the deadline of a read that it hands to a worker, because a large range may
    legitimately take longer. So when the original deadline passes, this function checks whether the read
    still has one.
    """
    future: Future[R | Exception] = Future()
    read.done = future.set
    deadline = read.deadline
    submit(read)
    try:
        result = await future.wait(deadline)
        if result is None and read.deadline == math.inf:
            result = await future.wait()
    finally:
        read.is_abandoned = future.value is None
    if result is None:
        raise errors.TIMEOUT.status()
    if isinstance(result, Exception):
        raise result
    return result
