"""The outcomes of a proposal, as values."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Proposed:
    """The entry is in the leader's log. It takes effect only if this index is committed *with this term*."""

    index: int
    term: int


@dataclass(frozen=True, slots=True)
class ChangeInProgress:
    """Rejected: a leader may change the membership only after the previous change and an entry of its own
    term are committed (thesis §4.1, and Ongaro's later correction of it)."""


@dataclass(frozen=True, slots=True)
class NotLeader:
    """Rejected: this node is not the leader. `leader` is None if unknown, and during a leadership
    transfer."""

    leader: int | None
    term: int


@dataclass(frozen=True, slots=True)
class Overloaded:
    """Rejected: too much is waiting to be committed and applied."""

    waiting_bytes: int
