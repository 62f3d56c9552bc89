"""The leader evaluates writes before it proposes them, as in `raftd.node`: each entry predicts the
revision that it will create, if its leader knows it. The prediction must hold on every node."""

import re

from raftd.core.messages import Entry, EntryKind
from raftd.core.ready import Role, SoftState
from raftd.kv.applied import Applied
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.limits import LIMITS
from raftd.kv.schema.log_entry import Command, Group, Kind
from tests.raft.simulation.checker import require

_EVALUATED = re.compile(rb"c\d+@(\d+)")


class Writer:
    """The leader-side evaluation of one process. Each entry with a client's payload creates one revision."""

    def __init__(self, make_decisions: type[Evaluator], committed: list[Entry]) -> None:
        """`committed` are the entries that the process has applied when it starts."""
        self._evaluator = make_decisions(LIMITS, ProposedState(lambda: None))
        self._revision = sum(entry.kind is EntryKind.COMMANDS for entry in committed)
        self._last_index = 0
        self._soft_state: tuple[Role, int] | None = None

    def evaluate(self, payload: bytes) -> bytes:
        """Return the payload with its predicted revision, if that is known."""
        evaluated = self._evaluator.evaluate(self._group(payload))
        return payload if evaluated is None else b"%b@%d" % (payload, self._evaluator.revision or 0)

    def refused(self, payload: bytes) -> None:
        """Note that a payload is not in the log, although there seemed to be capacity for it."""
        if b"@" in payload:
            self._evaluator.forget_last(self._last_index)

    def proposed(self, index: int, term: int, payload: bytes) -> None:
        self._last_index = index
        if b"@" not in payload:
            self._evaluator.on_proposed(index, [self._group(payload)])

    def _group(self, payload: bytes) -> Group:
        return Group.of(0, 0, [Command(Kind.PUT, 0, b"", payload)])

    def took(self, soft_state: SoftState) -> None:
        if self._soft_state != soft_state[:2]:
            self._evaluator.on_step_down()
        self._soft_state = soft_state[:2]

    def applied(self, entry: Entry, term: int, *, leads: bool) -> bool:
        """Check an entry's revision against its prediction. Return True if it was evaluated."""
        if entry.kind is EntryKind.COMMANDS:
            self._revision += 1
        elif entry.kind is EntryKind.NOOP and leads and entry.term == term:
            self._evaluator.on_elected()
        evaluated = _EVALUATED.fullmatch(entry.payload)
        if evaluated is not None:
            require(int(evaluated[1]) == self._revision, "Evaluated Writes", entry, "makes", self._revision)
        self._evaluator.on_applied(entry.index, Applied([], 0, self._revision, -1, False, ()))
        return evaluated is not None
