"""Records when a node did not know of a change of users or roles, and when it had no quorum.

A node never forgets a change that it has applied and logged, so a restart opens no lag for one.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.payload_codec import changes_policy
from raftd.node.node import Node
from tests.full_stack.addresses import name_of
from tests.full_stack.cluster import Cluster
from tests.harness.histories.records import Lag

QUORUM_LOST_S = 0.9
"""A node gives up on its quorum no sooner after it has lost its leader."""


@dataclass
class _Life:
    """A node from its start to its end."""

    begun: float
    known_index: int
    """The last entry that it must know of at its start."""
    ended: float = math.inf
    applied_index: int = 0
    learned: dict[int, float] = field(default_factory=dict)
    """When it applied each change of the policy, by index."""
    leaderless: list[list[float]] = field(default_factory=list)
    """The beginning and the end of each time without a leader."""


class Lags:
    """Times are the world's, because the story begins later than the nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lives: dict[int, list[_Life]] = {}
        """By member id."""
        self._changes: dict[int, float] = {}
        """When each change of the policy was first applied anywhere, by index."""
        create = Node.__init__

        def create_and_observe(node: Node, **arguments: object) -> None:
            create(node, **arguments)
            if (server := cluster.servers.get(name_of(cluster.world.running.host))) is not None:
                server.at_end = self._observe(node, server.at_end)

        Node.__init__ = create_and_observe

    def recorded(self) -> Iterator[Lag]:
        """Yield the lags so far, on the story's clock."""
        began = self._cluster.story.began
        for life in (life for lives in self._lives.values() for life in lives):
            for index, changed_at in self._changes.items():
                if index > life.known_index:
                    begun, ended = max(life.begun, changed_at), life.learned.get(index, life.ended)
                    yield Lag(begun - began, ended - began, changed_at - began, has_quorum=True)
                    for since, until in life.leaderless:
                        lost_at, found_at = max(begun, since + QUORUM_LOST_S), min(ended, until)
                        if lost_at <= found_at:
                            yield Lag(lost_at - began, found_at - began, changed_at - began, has_quorum=False)

    def _observe(self, node: Node, end_former_life):
        """Begin a life, and return the function that ends it."""
        end_former_life()
        world, lives = self._cluster.world, self._lives.setdefault(node.raft.node_id, [])
        applied_index = max([it.applied_index for it in lives], default=0)
        life = _Life(world.now, max(node.tables.applied_index, min(applied_index, node.raft.last_index)))
        life.applied_index, life.leaderless = life.known_index, [[world.now, math.inf]]
        lives.append(life)
        note = node.quorum.note

        def applied(entry: Entry, _: object) -> None:
            life.applied_index = max(life.applied_index, entry.index)
            if entry.kind is EntryKind.COMMANDS and changes_policy(entry.payload):
                life.learned[entry.index] = world.now
                self._changes.setdefault(entry.index, world.now)

        def note_leader(*, has_leader: bool) -> None:
            if has_leader:
                life.leaderless[-1][1] = min(life.leaderless[-1][1], world.now)
            elif life.leaderless[-1][1] < math.inf:
                life.leaderless.append([world.now, math.inf])
            note(has_leader=has_leader)

        def end() -> None:
            life.ended = min(life.ended, world.now)

        node.applied.append(applied)
        node.quorum.note = note_leader
        return end
