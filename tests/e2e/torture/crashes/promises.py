"""What a store has reported as durable, and what it was asked to write beyond that."""

from dataclasses import dataclass, field

from raftd.core.messages import HardState
from raftd.store import Recovered


@dataclass(frozen=True, slots=True)
class LogState:
    """`terms` are those of the newest entries, up to `last_index`."""

    hard_state: HardState
    last_index: int
    terms: tuple[int, ...]

    @classmethod
    def of(cls, recovered: Recovered) -> LogState:
        terms = (recovered.base_term, *(entry.term for entry in recovered.entries))
        return cls(recovered.hard_state, recovered.base_index + len(recovered.entries), terms)

    def agrees_with(self, other: LogState) -> bool:
        shared = min(len(self.terms), len(other.terms))
        same_end = (self.hard_state, self.last_index) == (other.hard_state, other.last_index)
        return same_end and self.terms[-shared:] == other.terms[-shared:]


@dataclass(slots=True)
class Promises:
    """`logs` are the last acknowledged state and those submitted since: a start must find one of them."""

    member_id: int
    applied_index: int
    logs: list[LogState] = field(default_factory=list)
