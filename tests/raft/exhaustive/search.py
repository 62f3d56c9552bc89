"""Visits the states that a cluster can reach within a scope, breadth first."""

from array import array
from collections.abc import Callable
from typing import NamedTuple

from raftd.core.raft import Raft
from tests.raft.exhaustive.messages import ClientRead, Messages, members
from tests.raft.exhaustive.moves import ClusterStep, NodeMoves, with_answers
from tests.raft.exhaustive.node import Broken, Kind, NodeStates, Step
from tests.raft.exhaustive.properties import broken_by
from tests.raft.exhaustive.scope import Scope
from tests.raft.simulation.disk import Disk
from tests.raft.simulation.node import MakeRaft

STATES_MAX = 10_000_000
"""A search that visits more ends there, and says so."""
NODE_BITS = 24
"""The states of one node are fewer than 2 to that power."""
NODE_MASK = (1 << NODE_BITS) - 1


class Found(NamedTuple):
    """A violated property, and a shortest path to the violation."""

    broken: str
    way: list[ClusterStep]


class Search:
    """A cluster state consists of all node states, packed into one number, and the set of sent messages."""

    def __init__(
        self,
        scope: Scope,
        states_max: int = STATES_MAX,
        make_raft: MakeRaft = Raft,
        make_disk: Callable[[], Disk] = Disk,
    ) -> None:
        self.scope = scope
        self.steps = 0
        """Steps from all states, also those that lead to a known one; without those that change nothing."""
        self.depth = 0
        """The number of steps to the states that are furthest away."""
        self.is_complete = False
        self.messages = Messages()
        self.nodes = [
            NodeMoves(NodeStates(voter, scope, self.messages, make_raft, make_disk), self.messages)
            for voter in scope.voters
        ]
        self._states_max = states_max
        self._shifts = [NODE_BITS * position for position in range(len(self.nodes))]
        self._largest: dict[int, list[int]] = {}
        """For each combination of nodes' states the sets of messages with which it was visited, without those
        that are part of another."""
        self._found_from = array("q")
        """For each state, in the order in which they were found, the number of the one before it."""
        self._found_by: list[ClusterStep] = []
        """The step to each state but the first."""
        self._sound: set[int] = set()
        """Pairs of nodes' states between which all properties hold."""
        if scope.is_led:
            self._elect_first_leader()

    def _elect_first_leader(self) -> None:
        """Let n1 campaign, deliver all of Raft's messages in order, and begin the search there."""
        steps = [ClusterStep(1, Step(Kind.SLEEP))]
        for node_id, step in steps:  # it grows
            states = self.nodes[node_id - 1].states
            if move := states.move(states.first, step):
                states.first = move.state
                for number in members(move.sent):
                    _, to, message = self.messages.all[number]
                    if not isinstance(message, ClientRead):
                        steps.append(ClusterStep(to, Step(Kind.DELIVER, number)))
        leader = self.nodes[0].states
        assert leader.views[leader.first].commit_index, "n1 has not been elected"

    @property
    def states(self) -> int:
        return len(self._found_from)

    def combinations(self) -> set[tuple[int, ...]]:
        """Return the combinations of node states that were reached."""
        return {tuple((state >> shift) & NODE_MASK for shift in self._shifts) for state in self._largest}

    def summary(self) -> str:
        single = sum(len(node.states.views) for node in self.nodes)
        return (
            f"{self.states} states, {self.steps} steps, depth {self.depth}, "
            f"{'complete' if self.is_complete else 'not complete'}; "
            f"{single} states of single nodes, {len(self.messages.all)} messages"
        )

    def run(self) -> Found | None:
        """Search until every state is visited, a property is broken or there are too many states."""
        first = sum(node.states.first << shift for node, shift in zip(self.nodes, self._shifts, strict=True))
        self._largest[first] = [0]
        self._found_from.append(-1)
        level = [(first, 0, 0)]
        while level:
            following: list[tuple[int, int, int]] = []
            for state, sent, number in level:
                if sent not in self._largest[state]:
                    continue
                if (found := self._visit(state, sent, number, following)) is not None:
                    return found
                if self.states >= self._states_max:
                    return None
            self.depth += bool(following)
            level = following
        self.is_complete = True
        return None

    def _visit(
        self, state: int, sent: int, number: int, following: list[tuple[int, int, int]]
    ) -> Found | None:
        """Add the unvisited successors of a state to `following`."""
        taken: list[ClusterStep] = []
        try:
            for position, shift in enumerate(self._shifts):
                own = (state >> shift) & NODE_MASK
                taken.clear()
                moves = self.nodes[position].moves(own, sent).changes
                self.steps += len(moves)
                for step, after, newly_sent in moves:
                    successor = state + ((after - own) << shift)
                    if self._is_known(successor, (sent | newly_sent) & ~self._spent(successor)):
                        continue
                    taken[:] = [ClusterStep(position + 1, step)]
                    all_sent = self._answered(successor, sent | newly_sent) & ~self._spent(successor)
                    if self._is_known(successor, all_sent):
                        continue
                    self._note(successor, all_sent)
                    following.append((successor, all_sent, self.states))
                    self._found_from.append(number)
                    self._found_by += taken
                    broken = self._broken_in(successor, position)
                    broken = broken or self.messages.broken_by(all_sent, all_sent & ~sent)
                    if broken is not None:
                        return Found(broken, self._path_to(self.states - 1))
        except Broken as error:
            return Found(str(error), self._path_to(number, *taken, ClusterStep(error.node_id, error.step)))
        return None

    def _spent(self, state: int) -> int:
        """Return the replies that can no longer have any effect."""
        spent = 0
        for node, shift in zip(self.nodes, self._shifts, strict=True):
            view = node.states.views[(state >> shift) & NODE_MASK]
            spent |= self.messages.spent(node.states.node_id, view.kept_term, view.role)
        return spent

    def _is_known(self, state: int, sent: int) -> bool:
        """True if these node states were visited with a superset of these messages, which subsumes this
        state."""
        return any(sent | largest == largest for largest in self._largest.get(state, ()))

    def _note(self, state: int, sent: int) -> None:
        smaller = self._largest.get(state, ())
        self._largest[state] = [*(other for other in smaller if sent | other != sent), sent]

    def _answered(self, state: int, sent: int) -> int:
        """Return the sent messages after every node has taken all steps that leave its state unchanged.
        Taking those steps eagerly excludes no behaviour."""
        before = -1
        while before != sent:
            before = sent
            for node, shift in zip(self.nodes, self._shifts, strict=True):
                sent |= node.moves((state >> shift) & NODE_MASK, sent).answers
        return sent

    def _broken_in(self, state: int, moved: int) -> str | None:
        """Return the property that no longer holds after a step of the node at position `moved`."""
        own = (state >> self._shifts[moved]) & NODE_MASK
        for position, shift in enumerate(self._shifts):
            if position == moved:
                continue
            other = (state >> shift) & NODE_MASK
            pair = ((own << NODE_BITS | other) << 8) | moved << 4 | position
            if pair in self._sound:
                continue
            broken = broken_by(self.nodes[moved].states.views[own], self.nodes[position].states.views[other])
            if broken is not None:
                return broken
            self._sound.add(pair)
        return None

    def _path_to(self, number: int, *last: ClusterStep) -> list[ClusterStep]:
        """Return the steps to a state that was visited, and those after them."""
        changes = [*last]
        while number:
            changes.insert(0, self._found_by[number - 1])
            number = self._found_from[number]
        return with_answers(changes, self.nodes)
