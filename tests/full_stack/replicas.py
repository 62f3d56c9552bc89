"""Observes nodes as they apply entries: the same entries must yield the same events and results
everywhere.

Replicas get different cache histories, so that a result that depends on a cache differs between them.
"""

from itertools import cycle
from typing import NamedTuple

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.mvcc.events import changes_of, read_changes
from raftd.kv.schema.log_entry import Applied
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.write_set import ResultFields, one_by_one
from raftd.shared.pb.kv_pb2 import Event
from tests.full_stack.addresses import NODE_NAMES, name_of
from tests.full_stack.story import Story
from tests.full_stack.system.world import World

FLUSH_RATES = (0.0, 1.0, 0.2)
"""Node by node, how often the state machine loses its caches before an entry, as it does in a restart."""


class _Effect(NamedTuple):
    entry: Entry
    events: list[bytes]
    results: list[ResultFields]


class Replicas:
    def __init__(self, story: Story, world: World) -> None:
        self.first_revision = 0
        """The revision that the first entry found."""
        self._story = story
        self._effects: dict[int, _Effect] = {}
        apply, random = StateMachine.apply, world.random("caches")
        rates = dict(zip(NODE_NAMES, cycle(random.sample(FLUSH_RATES, len(FLUSH_RATES)))))

        def apply_and_compare(machine: StateMachine, transaction: Transaction, entry: Entry) -> Applied:
            if random.random() < rates[name_of(world.running.host)]:
                machine.__init__(machine.limits)
            applied = apply(machine, transaction, entry)
            self._compare(transaction, entry, applied)
            return applied

        StateMachine.apply = apply_and_compare

    def events(self) -> list[Event]:
        """Return all events that the store has ever had, including compacted ones."""
        return [Event.FromString(event) for effect in self._effects.values() for event in effect.events]

    def forget(self) -> None:
        """Prepare for a new cluster."""
        self._effects.clear()
        self.first_revision = 0

    def _compare(self, transaction: Transaction, entry: Entry, applied: Applied) -> None:
        changes = changes_of(transaction, applied, wants_prev=False)
        changes = changes or read_changes(transaction, applied.first_revision)
        results = [tuple(result) for group in applied.results for result in one_by_one(group)]
        effect = _Effect(entry, [change.event for change in changes], results)
        self.first_revision = self.first_revision or applied.first_revision - 1
        if effect != (first := self._effects.setdefault(entry.index, effect)):
            self._story.fail("replicas differ", f"{effect} here, {first} before")
