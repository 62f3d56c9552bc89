"""Finds, for revisions that no answer accounts for, the writes of unknown outcome that made them."""

from collections import defaultdict
from collections.abc import Iterator

from google.protobuf.message import Message

from raftd.shared.pb import rpc_pb2 as rpc
from tests.harness.histories.first_seen import FirstSeen
from tests.harness.histories.model import Execution, content
from tests.harness.histories.records import Call, History, Outcome
from tests.harness.histories.revisions import Revisions

DELETED = b""
"""The value in the event of a deletion."""


class Unanswered:
    """A maximum matching of revisions and calls. `made` has the one revision of each matched call."""

    def __init__(self, history: History, revisions: Revisions, first_seen: FirstSeen) -> None:
        self._revisions, self._first_seen = revisions, first_seen
        self.made: dict[Call, int] = {}
        self._candidates: dict[int, list[Call]] = {}
        self._by_value: defaultdict[bytes, list[Call]] = defaultdict(list)
        for call in history.calls:
            if call.outcome is Outcome.UNKNOWN:
                for value in values_written(call.request):
                    self._by_value[value].append(call)

    def explain(self, revision: int) -> bool:
        """Match the revision with a call; return whether there is one."""
        self._candidates[revision] = self.candidates(revision)
        return self._match(revision, set())

    def candidates(self, revision: int) -> list[Call]:
        """Return the calls that could have made the revision."""
        events = self._revisions.changes[revision]
        return [
            call
            for call in self._by_value[max(event.kv.value for event in events)]
            if call.begun <= self._first_seen.known_at(revision)
            and Execution(call.request, self._revisions, revision - 1).events == events
        ]

    def sole_causes(self) -> set[Call]:
        """Return the calls that are the only candidate for a revision given to `explain`."""
        return {calls[0] for calls in self._candidates.values() if len(calls) == 1}

    def _match(self, revision: int, tried: set[Call]) -> bool:
        """Match an unmatched call, or one whose revision can be rematched (an augmenting path)."""
        for call in sorted(self._candidates[revision], key=lambda call: call in self.made):
            if call not in tried:
                tried.add(call)
                if call not in self.made or self._match(self.made[call], tried):
                    self.made[call] = revision
                    return True
        return False


def values_written(request: Message) -> Iterator[bytes]:
    """Yield the value of each event that the request may cause."""
    match request:
        case rpc.PutRequest():
            yield request.value
        case rpc.DeleteRangeRequest():
            yield DELETED
        case rpc.TxnRequest():
            for step in (*request.success, *request.failure):
                yield from values_written(content(step))
