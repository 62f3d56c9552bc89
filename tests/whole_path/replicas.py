"""Looks on while nodes apply entries: all must make the same events of the same entries."""

from typing import NamedTuple

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.command import Applied
from raftd.kv.events import changes_of, read_changes
from raftd.kv.transaction import Transaction
from raftd.shared.kv_pb2 import Event
from tests.whole_path.story import Story


class _Effect(NamedTuple):
    entry: Entry
    events: list[bytes]


class Replicas:
    def __init__(self, story: Story) -> None:
        self._story = story
        self._effects: dict[int, _Effect] = {}
        apply = StateMachine.apply

        def apply_and_compare(machine: StateMachine, transaction: Transaction, entry: Entry) -> Applied:
            applied = apply(machine, transaction, entry)
            self._compare(transaction, entry, applied)
            return applied

        StateMachine.apply = apply_and_compare

    def events(self) -> list[Event]:
        """Return all that the store has had, whatever is compacted by now."""
        return [Event.FromString(event) for effect in self._effects.values() for event in effect.events]

    def _compare(self, transaction: Transaction, entry: Entry, applied: Applied) -> None:
        changes = changes_of(transaction, applied, wants_prev=False)
        changes = changes or read_changes(transaction, applied.first_revision)
        effect = _Effect(entry, [change.event for change in changes])
        if effect != (first := self._effects.setdefault(entry.index, effect)):
            self._story.fail("replicas differ", f"{effect} here, {first} before")
