"""All states that one node can be in, and where each step takes it.

A step of a cluster is a step of one node. So each step of the real core is computed once for each state of
that node, and a search of clusters only looks it up.
"""

import pickle
from collections.abc import Callable
from enum import Enum
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple

from raftd.core.config import RaftConfig
from raftd.core.leader import Leader
from raftd.core.members import Members
from raftd.core.messages import Entry, EntryKind, Envelope, HardState
from raftd.core.raft import Raft
from raftd.core.ready import LogRead, Ready
from tests.raft.exhaustive.images import image_of
from tests.raft.exhaustive.messages import ClientRead, Committed, Messages, Sent
from tests.raft.exhaustive.properties import View, broken_within
from tests.raft.exhaustive.scope import Scope
from tests.raft.simulation.checker import Checker
from tests.raft.simulation.disk import Disk
from tests.raft.simulation.members import Membership, payload_of
from tests.raft.simulation.node import MakeRaft, Node

TURNS_MAX = 20
"""A node comes to rest within so many Readys."""


class Kind(Enum):
    DELIVER = "a message arrives"
    SLEEP = "the node sleeps until it has something to do"
    PROPOSE = "a leader takes a proposal"
    TRANSFER = "a leader begins to transfer its leadership"
    CHANGE = "a leader makes the next change of the members"
    SYNC = "all writes in flight end"
    RESTART = "the node crashes, and starts from its disk"


class Step(NamedTuple):
    kind: Kind
    message: int = -1
    """The number of the message that arrives."""
    successor: int = 0


class Move(NamedTuple):
    """A step, the number of the state to which it leads, and the set of messages that it sends."""

    step: Step
    state: int
    sent: int


OWN_STEPS = tuple(Step(kind) for kind in Kind if kind not in (Kind.DELIVER, Kind.TRANSFER))


class Broken(Exception):
    """A step of one node breaks a property, or an assertion of the core."""

    def __init__(self, node_id: int, step: Step, broken: str) -> None:
        super().__init__(broken)
        self.node_id = node_id
        self.step = step


class _Shortest(Random):
    """Always chooses the shortest timeout."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return start

    def randint(self, a: int, b: int) -> int:
        return a

    def getrandbits(self, k: int) -> int:
        return 0

    def __reduce__(self) -> tuple[Any, ...]:
        return _shortest, ()


_SHORTEST = _Shortest()


def _shortest() -> Random:
    return _SHORTEST


class _Unwatched(Checker):
    """The simulation's checker remembers one history; a search has none."""

    def _nothing(self, *_arguments: object) -> None:
        pass

    started = stepped = heard = ticked = changes = changed = turned = departs = applied = _nothing


class NodeStates:
    """The states of one node, by number, and the steps between them."""

    def __init__(
        self,
        node_id: int,
        scope: Scope,
        messages: Messages,
        make_raft: MakeRaft,
        make_disk: Callable[[], Disk],
    ) -> None:
        self.node_id = node_id
        self.views: list[View] = []
        self._scope = scope
        self._messages = messages
        self._numbers: dict[object, int] = {}
        self._copies: list[bytes] = []
        self._sent: list[Envelope] = []

        def make(config: RaftConfig, _random: Random, hard_state: HardState, *log: Any) -> Raft:
            return make_raft(config, _SHORTEST, hard_state, *log)

        checker = _Unwatched(scope.voters, {})
        self._node = Node(scope.config(node_id), "", make, make_disk(), checker, self, ())
        config = self._node.config
        self._node.disk.membership = Membership(Members(config.voters, config.learners))
        self._has_read = False
        if scope.logs:
            terms = scope.logs[node_id - 1]
            self._node.disk.hard_state = HardState(scope.first_term, None)
            self._node.disk.log[:] = [
                Entry(index, term, EntryKind.COMMANDS, b"%d.%d" % (index, term))
                for index, term in enumerate(terms, start=1)
            ]
        self._node.start()
        self._config = self._node.core._replica.config
        self.first = self._keep()

    # Surroundings of the node.

    def send(self, _sender: Node, envelope: Envelope) -> None:
        self._sent.append(envelope)

    def wants_log(self, node: Node, log_read: LogRead) -> None:
        raise AssertionError(f"{node} has trimmed its log: {log_read}")

    def took(self, node: Node, ready: Ready) -> None:
        for read in ready.reads:  # a read's token is the index that its client has seen
            assert read.index is None or read.index >= read.token, f"Linearizable Reads: {node} has {read}"

    def applied(self, node: Node, entry: Entry) -> None:
        if isinstance(node.core._role, Leader) and entry.index == node.core.commit_index:
            followers = node.core._replica.peers if self._scope.learns_commits else ()
            self._sent += [Envelope(to, Committed(entry.index, entry.term)) for to in followers]
            self._sent += [Envelope(to, ClientRead(entry.index)) for to in self._scope.readers]

    def read_done(self, node: Node, token: int, index: int | None) -> None:
        pass

    # States.

    def _keep(self) -> int:
        """Return the number of the node's present state."""
        node = self._node
        core, disk = node.core, node.disk
        for job in disk.queued:
            # The network already duplicates and reorders messages, so only the set of messages matters.
            job.after = list({_typed(envelope): envelope for envelope in job.after}.values())
        oldest = self._scope.TICKS["election_timeout_ticks"]
        key = (
            image_of(core, oldest, has_reads=bool(self._scope.readers)),
            self._has_read,
            disk.hard_state,
            tuple(disk.log),
            disk.applied_index,
            tuple(
                (job.hard_state, frozenset(map(_typed, job.after)), tuple(job.entries), tuple(job.committed))
                for job in disk.queued
            ),
        )
        number = self._numbers.get(key)
        if number is None:
            number = self._numbers[key] = len(self.views)
            log = core._replica.log
            entries = tuple(log.entries_after(0))
            self.views.append(View(core.role, core.term, disk.hard_state.term, entries, log.commit_index))
            kept = core, disk, node.applied_index, node.digest, self._has_read
            del core._replica.config  # the same in all states, and large; `_load` gives it back
            self._copies.append(pickle.dumps(kept, pickle.HIGHEST_PROTOCOL))
        return number

    def _load(self, state: int) -> None:
        node = self._node
        node._raft, node.disk, node.applied_index, node.digest, self._has_read = pickle.loads(
            self._copies[state]
        )
        node.core._replica.config = self._config
        node._waiting_reads.clear()

    # Steps.

    def own_moves(self, state: int) -> list[Move]:
        """Return the steps that this node can take without receiving a message."""
        steps = (*OWN_STEPS, *(Step(Kind.TRANSFER, successor=to) for to in self._scope.successors))
        return [move for step in steps if (move := self.move(state, step)) is not None]

    def move(self, state: int, step: Step) -> Move | None:
        """Return where a step leads, or None if it is not possible in this state, leaves the scope, or
        changes nothing."""
        self._load(state)
        self._sent.clear()
        try:
            if not self._take(step):
                return None
            self._settle()
            if self._scope.is_led:  # the node would stop, which hides the fault from the other properties
                assert not self._node.core.may_have_contradiction, "Contradiction: a member seems to be wrong"
        except AssertionError as error:
            raise Broken(self.node_id, step, str(error)) from error
        role = self._node.core._role
        rounds = 1 if self._scope.is_later_leader(self._node.core) else self._scope.rounds
        if isinstance(role, Leader) and role._read_rounds.last_round > rounds:
            return None
        sent = 0
        for envelope in self._sent:
            sent |= 1 << self._messages.number(self._node.node_id, envelope)
        after = self._keep()
        broken = None if step.kind is Kind.RESTART else broken_within(self.views[state], self.views[after])
        if broken is not None:
            raise Broken(self.node_id, step, broken)
        return Move(step, after, sent) if sent or after != state else None

    def _take(self, step: Step) -> bool:
        node, core, scope = self._node, self._node.core, self._scope
        match step.kind:
            case Kind.DELIVER:
                self._deliver(self._messages.all[step.message])
            case Kind.SLEEP:
                if not scope.allows_campaign(core):
                    return False
                node.tick(core.ticks_until_due())
            case Kind.TRANSFER:
                return scope.allows_next_term(core) and node.transfer(step.successor)
            case Kind.CHANGE:
                members = dict(pairwise(scope.memberships)).get(core._replica.members.current)
                return bool(
                    members and self.node_id in members.voters and node.change(payload_of(members, 0))
                )
            case Kind.PROPOSE:
                entries = core._replica.log.entries_after(0)
                proposals = sum(entry.kind is EntryKind.COMMANDS for entry in entries)
                if proposals >= scope.entries or scope.is_later_leader(core):
                    return False
                return node.propose(b"%d.%d" % (core.last_index + 1, core.term)) is not None
            case Kind.SYNC:
                if not node.disk.queued:
                    return False
                node.write()
                node.sync()
            case Kind.RESTART:
                node.crash()
                node.start()
        return True

    def _deliver(self, sent: Sent) -> None:
        match sent.message:
            case Committed(index, term):
                self._node.core.learn_commit(index, term)
            case ClientRead(index):
                if not self._has_read:
                    self._has_read = True
                    self._node.read(index)
            case message:
                self._node.receive(sent.sender, message)

    def _settle(self) -> None:
        node = self._node
        for _ in range(TURNS_MAX):
            if not node.turn():
                return
            if node.disk.queued and not self._scope.slow_disks:
                node.write()
                node.sync()
        raise AssertionError(f"{node} does not come to rest")


def _typed(envelope: Envelope) -> tuple[int, type, object]:
    return envelope.to, type(envelope.message), envelope.message
