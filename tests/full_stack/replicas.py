"""Observes nodes as they apply entries: the same entries must yield the same events and results
everywhere, and a new history must begin with the keys that its parent had at the fork.

Replicas get different cache histories, so that a result that depends on a cache differs between them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import cycle, islice
from random import Random
from typing import NamedTuple

from raftd.core.messages import Entry, EntryKind
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.kv.decoded_entry import DecodedEntry
from raftd.kv.fork import read_lineage
from raftd.kv.mvcc.events import changes_of, read_changes
from raftd.kv.schema.payload_codec import decode_payload
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.write_batch import one_by_one
from raftd.kv.schema.write_set import ResultFields
from raftd.shared.lineage import Fork
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event
from raftd.store import WriteTransaction
from raftd.store.meta.membership import decode_membership
from tests.full_stack.addresses import NODE_NAMES, name_of
from tests.full_stack.cluster import Cluster
from tests.harness.histories.revisions import Revisions

FLUSH_RATES = (0.0, 1.0, 0.2)
"""Node by node, how often the state machine loses its caches before an entry, as it does in a restart."""
SHORT_BUDGET_RATE, SHORT_BUDGET_ROWS = 0.3, 150


class _Effect(NamedTuple):
    entry: Entry
    events: list[bytes]
    results: list[ResultFields]


@dataclass
class Timeline:
    """One history. It `inherited` the events up to its `first_revision` from its ancestors, and its revision
    has jumped to each of `bumps`."""

    first_revision: int
    fork: Fork | None
    inherited: list[Event] = field(default_factory=list)
    bumps: list[int] = field(default_factory=list)
    effects: dict[int, _Effect] = field(default_factory=dict)

    def events(self) -> list[Event]:
        """Return all events that the store has ever had, including compacted ones."""
        return self.inherited + [Event.FromString(it) for one in self.effects.values() for it in one.events]

    def revisions(self) -> Revisions:
        return Revisions(self.events(), self.bumps)


class Replicas:
    def __init__(self, cluster: Cluster) -> None:
        self.timelines: dict[int, Timeline] = {}
        """By cluster id, the oldest first."""
        self._cluster, self._story = cluster, cluster.story
        self._replayed: dict[int, _Effect] = {}
        """By index, the entries that a forced member is applying before it starts."""
        self._forced: dict[int, list[_Effect]] = {}
        """Those with which each forced history began."""
        apply, random = StateMachine.apply_batch, cluster.world.random("caches")
        rates = dict(zip(NODE_NAMES, cycle(random.sample(FLUSH_RATES, len(FLUSH_RATES)))))

        def apply_and_compare(
            machine: StateMachine, transaction: Transaction, batch: list[DecodedEntry]
        ) -> Applied:
            name = name_of(cluster.world.running.host)
            if cluster.servers[name].is_stray:
                return apply(machine, transaction, batch)
            if random.random() < rates[name]:
                machine.__init__(machine.limits)
            membership = cluster.servers[name].membership
            if membership is not None and membership.cluster_id not in self.timelines:
                self._begin(membership.cluster_id, machine, transaction)
            applied = apply(machine, transaction, batch)
            for effect in _effects_of(transaction, [decoded.entry for decoded in batch], applied):
                if membership is None:
                    self._replay(effect)
                    continue
                first = self.timelines[membership.cluster_id].effects.setdefault(effect.entry.index, effect)
                if effect != first:
                    self._story.fail("replicas differ", f"{effect} here, {first} before")
            return applied

        StateMachine.apply_batch = apply_and_compare
        _shrink_budgets(cluster.world.random("budgets"))

    def events(self) -> list[Event]:
        """Return all events of the first history."""
        return next(iter(self.timelines.values())).events()

    def _replay(self, effect: _Effect) -> None:
        entry = effect.entry
        self._replayed[entry.index] = effect
        if entry.kind is EntryKind.MEMBERSHIP:
            cluster_id = decode_membership(entry.payload, "", entry.index).cluster_id
            if cluster_id not in self.timelines:
                self._forced[cluster_id], self._replayed = list(self._replayed.values()), {}

    def _begin(self, cluster_id: int, machine: StateMachine, transaction: Transaction) -> None:
        """Record a history whose first entry is about to be applied, and check its keys."""
        fork = next(iter(read_lineage(transaction, cluster_id).ancestors), None)
        timeline = self.timelines[cluster_id] = Timeline(machine.current_revision(transaction), fork)
        if fork is not None:
            parent = self.timelines[fork.parent]
            timeline.inherited = [it for it in parent.events() if it.kv.mod_revision <= fork.revision]
            forced = self._forced.get(cluster_id, ())
            timeline.inherited += [Event.FromString(it) for effect in forced for it in effect.events]
            timeline.bumps = [it for it in parent.bumps if it <= fork.revision]
            if timeline.revisions().last < timeline.first_revision:
                timeline.bumps.append(timeline.first_revision)
        everything = rpc.RangeRequest(key=b"\0", range_end=b"\0")
        found = rpc.RangeResponse.FromString(b"".join(machine.range(transaction, everything)))
        if {pair.key: pair for pair in found.kvs} != timeline.revisions().keys.get(timeline.first_revision):
            self._story.fail("a history does not begin with its parent's keys", f"{fork}: {found}")


def _shrink_budgets(random: Random) -> None:
    """Let some reads and entries run out of budget on the event loop, at any row, as large ones would. They
    are then undone, and run on a worker."""
    attempt = WriteTransaction.attempt

    def attempt_with_less(tables, rows_max, work):
        is_short = random.random() < SHORT_BUDGET_RATE
        return attempt(tables, random.randrange(SHORT_BUDGET_ROWS) if is_short else rows_max, work)

    WriteTransaction.attempt = attempt_with_less


def _effects_of(transaction: Transaction, entries: Sequence[Entry], applied: Applied) -> Iterator[_Effect]:
    """Divide the effects of a batch among its entries."""
    changes = changes_of(transaction, applied, wants_prev=False)
    changes, groups = (
        iter(changes or read_changes(transaction, applied.first_revision)),
        iter(applied.results),
    )
    for entry in entries[:-1]:
        write_sets = decode_payload(entry.payload).write_sets
        keys = sum(len(write_set.keys) for write_set in write_sets)
        yield _effect_of(entry, islice(changes, keys), islice(groups, len(write_sets)))
    yield _effect_of(entries[-1], changes, groups)


def _effect_of(entry: Entry, changes, groups) -> _Effect:
    results = [tuple(result) for group in groups for result in one_by_one(group)]
    return _Effect(entry, [change.event for change in changes], results)
