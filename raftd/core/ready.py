"""The contract between Raft and the node: the work that the node must do after stepping the core.

The node takes one `Ready` per turn. In this order, or overlapping where allowed, it:

1. sends `messages` at once (a leader's AppendEntries may travel while its own disk writes, thesis §10.2.1);
2. writes `hard_state` and `entries` durably, in one transaction, in the order in which Readys were taken;
3. after that write is durable, sends `messages_after_write` and calls `Raft.on_written(...)`;
4. applies `committed`, in order, each once, and then calls `Raft.on_applied(index)`;
5. serves each read in `reads` once its index is applied;
6. loads each of `log_reads` from the store and answers with `Raft.on_log_loaded(...)`, or with
   `Raft.on_log_trimmed(...)` if the log no longer has them;
7. fetches a snapshot from `snapshot_from`, if it is set, and then starts a new `Raft` from it.

If `hard_state` is None and `entries` is empty, there is no write to wait for. `messages_after_write` must
still wait for all *earlier* writes, because they may depend on them.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from raftd.core.messages import Entry, Envelope, HardState


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class SoftState(NamedTuple):
    """Volatile state, for logging and for the leader table. `leader` is None if unknown."""

    role: Role
    term: int
    leader: int | None


@dataclass(frozen=True, slots=True)
class ReadState:
    """A read that is safe once `index` is applied. If `index` is None, the request failed and must be
    retried."""

    token: int
    index: int | None


@dataclass(frozen=True, slots=True)
class LogRead:
    """A follower needs entries from `first_index` on, which the core no longer holds in memory."""

    follower: int
    first_index: int
    max_bytes: int


@dataclass(slots=True)
class Ready:
    """All work that has become due since the last Ready. `entries` replace the log from `entries[0].index`
    on."""

    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)
    messages: list[Envelope] = field(default_factory=list)
    messages_after_write: list[Envelope] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    reads: list[ReadState] = field(default_factory=list)
    log_reads: list[LogRead] = field(default_factory=list)
    soft_state: SoftState | None = None
    """Set if it has changed."""
    snapshot_from: int | None = None
    """The leader's id, if it has trimmed entries that this node needs. Set repeatedly until a snapshot is
    installed."""
