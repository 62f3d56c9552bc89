"""The steps that each node can take with the messages available to it, and paths through these steps."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from tests.raft.exhaustive.messages import Messages, members
from tests.raft.exhaustive.node import Broken, Kind, Move, NodeStates, Step


class ClusterStep(NamedTuple):
    node_id: int
    step: Step


class Moves(NamedTuple):
    """The steps that a node in one state can take, given the messages available to it."""

    changes: list[Move]
    """Steps that change its state."""
    repeats: list[Move]
    """Steps that do not, and only send."""
    answers: int
    """What all of these send."""


class NodeMoves:
    """One node's steps, each computed once."""

    def __init__(self, states: NodeStates, messages: Messages) -> None:
        self.states = states
        self._messages = messages
        self._own: dict[int, list[Move]] = {}
        self._deliveries: dict[tuple[int, int], Move | None] = {}
        self._moves: dict[tuple[int, int], Moves] = {}

    def moves(self, state: int, sent: int) -> Moves:
        """Return the moves that the node has in this state if these messages were sent."""
        inbox = sent & self._messages.sent_to.get(self.states.node_id, 0)
        moves = self._moves.get((state, inbox))
        if moves is None:
            if state not in self._own:
                self._own[state] = self.states.own_moves(state)
            found = [*self._own[state]]
            for number in members(inbox):
                if (state, number) not in self._deliveries:
                    self._deliveries[state, number] = self.states.move(state, Step(Kind.DELIVER, number))
                if (move := self._deliveries[state, number]) is not None:
                    found.append(move)
            repeats = [move for move in found if move.state == state]
            answers = 0
            for move in repeats:
                answers |= move.sent
            changes = [move for move in found if move.state != state]
            moves = self._moves[state, inbox] = Moves(changes, repeats, answers)
        return moves


def with_answers(changes: Sequence[ClusterStep], nodes: Sequence[NodeMoves]) -> list[ClusterStep]:
    """Return these state-changing steps, interleaved with the steps that only produce the messages they
    deliver."""
    states = [node.states.first for node in nodes]
    sent = 0
    taken: list[tuple[ClusterStep, int]] = []
    """All steps that were possible, and the messages that each was the first to send."""
    for change in changes[:-1]:
        move = nodes[change.node_id - 1].states.move(states[change.node_id - 1], change.step)
        assert move is not None, f"{change} changes nothing"
        states[change.node_id - 1] = move.state
        taken.append((change, move.sent & ~sent))
        sent |= move.sent
        before = -1
        while before != sent:
            before = sent
            for node, state in zip(nodes, states, strict=True):
                with suppress(Broken):  # the fault to which the path leads
                    for answer in node.moves(state, sent).repeats:
                        taken.append((ClusterStep(node.states.node_id, answer.step), answer.sent & ~sent))
                        sent |= answer.sent
    way = [changes[-1]]
    needed = 1 << changes[-1].step.message if changes[-1].step.kind is Kind.DELIVER else 0
    kept = {id(change) for change in changes}
    for step, first_sent in reversed(taken):
        if id(step) in kept or first_sent & needed:
            way.insert(0, step)
            if step.step.kind is Kind.DELIVER:
                needed |= 1 << step.step.message
    return way
