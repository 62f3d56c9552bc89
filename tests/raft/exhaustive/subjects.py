"""Small scopes for the places where the core departs from the paper, each with a bug that it must find."""

from functools import partial
from typing import NamedTuple

from raftd.core.leader import Leader
from raftd.core.members import Members
from raftd.core.messages import ReadIndexReply
from tests.raft.exhaustive.scope import Scope
from tests.raft.simulation.bug import Bug
from tests.raft.simulation.bugs import ServesReadsWithoutARound
from tests.raft.simulation.member_bugs import MakesTwoChangesAtOnce


class _ConfirmsAtOnce(Leader):
    __slots__ = ()

    def on_read_index(self, sender, message):
        reply = ReadIndexReply(self._term, message.nonce, self._replica.log.commit_index, refused=False)
        self._replica.send(sender, reply)


class LetsAnyRequestConfirmARead(Bug):
    """Even before its first commit, and even a learner's."""

    leader_class = _ConfirmsAtOnce


class LearnsACommitByItsIndexAlone(Bug):
    def learn_commit(self, index, term):
        return super().learn_commit(index, self._replica.log.term_at(index) or term)


class TrustsTheLogOfASuccessor(Bug):
    """TimeoutNow may arrive after the leader has given up the transfer, and committed more."""

    def _has_good_log(self, sender, message):
        return message.leadership_transfer or super()._has_good_log(sender, message)


class Subject(NamedTuple):
    scope: Scope
    bug: type[Bug]
    broken: str
    """A pattern for the property that the bug breaks."""


_led = partial(Scope, is_led=True, candidates=(2,), entries=0)
_THREE = Members((1, 2, 3))
# Often a node notices the fault itself, one step before a property breaks.
_STALE_READ = "Linearizable Reads|Contradiction"
_LOST_ENTRY = "Leader Completeness|State Machine Safety|Contradiction"
SUBJECTS = {
    "leader-reads": Subject(_led(readers=(1,), rounds=2), ServesReadsWithoutARound, _STALE_READ),
    "follower-reads": Subject(_led(readers=(3,), entries=1), LetsAnyRequestConfirmARead, _STALE_READ),
    "learner-reads": Subject(
        _led(nodes=4, readers=(4,), memberships=(Members((1, 2, 3), (4,)),)),
        LetsAnyRequestConfirmARead,
        _STALE_READ,
    ),
    "learned-commits": Subject(
        _led(learns_commits=True, entries=1), LearnsACommitByItsIndexAlone, _LOST_ENTRY
    ),
    "transfers": Subject(
        _led(successors=(2,), candidates=(), entries=1, rounds=3), TrustsTheLogOfASuccessor, _LOST_ENTRY
    ),
    "removals": Subject(
        _led(memberships=(_THREE, Members((1, 2)), Members((1,)))), MakesTwoChangesAtOnce, _LOST_ENTRY
    ),
    "replacement": Subject(
        _led(nodes=4, memberships=(_THREE, Members((1, 2), (4,)), Members((1, 2, 4)))),
        MakesTwoChangesAtOnce,
        _LOST_ENTRY,
    ),
}
