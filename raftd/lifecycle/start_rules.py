"""Decides which cluster a starting node belongs to. The functions are pure, and a test enumerates their
inputs against these invariants:

- Two clusters never keep serving under one member's name and address once they can talk to each other.
- Somebody else's mistake never stops a node that holds data.
- A member that has lost its volume rejoins its cluster, even if it still has the flags of a recovery.

`first_step` decides for a data directory without a cluster. The node's peers may be down at that time, so
`answer_to_caller` decides later what happens if the node has bootstrapped in the place of another cluster's
member. docs/reference/membership.md has both rules as tables.
"""

from dataclasses import dataclass
from enum import Enum, auto


class RecoveryFlag(Enum):
    """A flag that acts once, but may stay in the node's configuration for years."""

    NONE = auto()
    RESTORE = auto()
    RESTORE_WITHOUT_FILE = auto()
    FORCE = auto()


class Peers(Enum):
    """What the other members in --initial-cluster have answered."""

    NO_CLUSTER = auto()
    """None of them has a cluster, or none has been asked yet."""
    SAME_ORIGIN = auto()
    """They have a cluster that began from the same snapshot as this directory, or neither began from a
    snapshot."""
    RECOVERED = auto()
    """They have a cluster that this node's recovery flag may have produced."""
    OTHER_ORIGIN = auto()
    """They have a cluster to which neither of these applies."""


@dataclass(frozen=True, slots=True)
class FirstStart:
    """What a node knows while its data directory belongs to no cluster."""

    is_state_new: bool
    """--initial-cluster-state is `new`."""
    lists_others: bool
    """--initial-cluster names other members besides this node."""
    flag: RecoveryFlag
    is_restored: bool
    """`snapshot restore` has filled the directory. Unlike the flag --restore, this fact is lost with the
    volume."""
    is_permitted: bool
    """The directory has the file NEW-CLUSTER."""
    is_former_member: bool
    peers: Peers = Peers.NO_CLUSTER


class Step(Enum):
    """What a node without a cluster does next."""

    BOOTSTRAP = auto()
    """Form a cluster with all members in --initial-cluster, and wait until they all answer."""
    JOIN = auto()
    REFUSE_FLAG = auto()
    """Exit, because the recovery flag has no data to act on."""
    REFUSE_ALONE = auto()
    """Exit, because the node may not bootstrap, and knows no member to join."""
    REFUSE_RESTORE = auto()
    """Exit, because joining the cluster that is running would discard a deliberate restore."""


def first_step(start: FirstStart) -> Step:
    if start.flag is not RecoveryFlag.NONE and start.peers is Peers.RECOVERED:
        return Step.JOIN
    if start.flag in (RecoveryFlag.FORCE, RecoveryFlag.RESTORE_WITHOUT_FILE):
        return Step.REFUSE_FLAG  # otherwise an empty cluster would replace the lost one
    if start.is_former_member or not (start.is_state_new or start.is_restored or start.is_permitted):
        return Step.JOIN if start.lists_others else Step.REFUSE_ALONE
    if start.peers is Peers.NO_CLUSTER:
        return Step.BOOTSTRAP
    has_snapshot = start.is_restored or start.flag is RecoveryFlag.RESTORE
    return Step.REFUSE_RESTORE if has_snapshot and start.peers is not Peers.SAME_ORIGIN else Step.JOIN


@dataclass(frozen=True, slots=True)
class Conflict:
    """What a node knows when a member of another cluster dials it."""

    member_ran_here: bool | None
    """True if the member that the caller expects has started with one of this node's client URLs, or with
    this node's name and at this address. None if the caller runs 0.5.0, which does not say what it
    expects."""
    caller_has_leader: bool
    is_lone: bool
    """This node's cluster has never had another member."""
    is_empty: bool
    """This node's cluster is known to have never had a key."""
    is_recovered: bool
    """This node's cluster has come from a restore, or was forced."""
    has_replaced_caller: bool
    """This node's recovery began from the caller's data while the caller's cluster had no leader, and was not
    caused by a --restore that may be left over."""


class Answer(Enum):
    """What a node does when a member of another cluster dials it."""

    KEEP_SERVING = auto()
    STOP_SERVING = auto()
    """Refuse clients, also after a restart, and keep the data."""
    STOP_CALLER = auto()
    """Tell the caller that a restore has left it out. The caller exits, and keeps its data."""


def answer_to_caller(conflict: Conflict) -> Answer:
    if conflict.member_ran_here is None:
        is_replaced = conflict.is_lone and conflict.is_empty and not conflict.is_recovered
        return Answer.STOP_SERVING if is_replaced else Answer.KEEP_SERVING
    if not conflict.member_ran_here:
        return Answer.KEEP_SERVING  # a mistaken `member add` or `member update`
    if conflict.caller_has_leader:
        return Answer.STOP_CALLER if conflict.has_replaced_caller else Answer.STOP_SERVING
    # The caller may lack only this member for a quorum, so a lone node yields. A recovered cluster, or one of
    # several members, was set up on purpose and keeps serving.
    return Answer.STOP_SERVING if conflict.is_lone and not conflict.is_recovered else Answer.KEEP_SERVING
