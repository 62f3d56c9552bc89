"""The rules that choose the next step from a cluster's members towards the declared ones. They do no I/O.

A declared member is never removed, however long it is silent.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from raftd.shared.pb.rpc_pb2 import MemberDeclaration

MEMBERS_MAX: Final = 15
"""The leader refuses to add members beyond this number."""


class Blocked(Exception):
    """No further step is possible. The text is a one-line message for the operator."""


@dataclass(frozen=True, slots=True)
class MemberState:
    """A member. Its `name` is empty until its node has joined."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    is_voter: bool = True
    is_in_contact: bool = True
    """The leader hears from it."""
    is_healthy: bool = True
    """It has caught up, answers clients, and its disk does not hang."""
    has_alarm: bool = False
    expected_name: str = ""
    """The name under which it was added, until it joins."""
    client_urls: tuple[str, ...] = ()

    def name_among(self, nodes: Mapping[str, str]) -> str:
        """Return its name, or that of the node in `nodes` with its peer URL, or else its id."""
        awaited = (name for name, url in nodes.items() if self.is_at(url))
        return self.name or next(awaited, f"{self.id:x}")

    def is_at(self, url: str) -> bool:
        return url.lower() in map(str.lower, self.peer_urls)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The members, the leader's name, and an endpoint through which the leader has answered."""

    members: Sequence[MemberState]
    leader: str
    endpoint: str = ""
    declaration: MemberDeclaration | None = None
    """The members that were last declared. None if the leader's release does not record declarations."""

    @property
    def unhealthy_names(self) -> list[str]:
        """The names of the members that are not healthy voters."""
        return [
            member.name_among({}) for member in self.members if not (member.is_voter and member.is_healthy)
        ]


class Action(Enum):
    ADD = "adding {}"
    """As a learner, which the leader promotes once it has caught up."""
    PROMOTE = "promoting {}"
    REMOVE = "removing {}"
    MOVE = "waiting for {} to start at its new address"
    """The node announces that address itself."""
    WAIT = "waiting for {} to catch up"
    WAIT_FOR_ALARM = "waiting for the alarm on {} to clear"


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    name: str
    member_id: int = 0

    def __str__(self) -> str:
        return self.action.value.format(self.name)


@dataclass(frozen=True, slots=True)
class _Difference:
    """The present members by name, compared with the declared ones. `kept` has the declared members, in the
    order of the declaration. `surplus` has the others, with the leader last."""

    declared: Mapping[str, str]
    kept: dict[str, MemberState] = field(default_factory=dict)
    surplus: dict[str, MemberState] = field(default_factory=dict)

    def holder_of(self, url: str) -> str:
        """Return the name of the member that has this peer URL; empty if it is free."""
        return next((name for name, member in (self.kept | self.surplus).items() if member.is_at(url)), "")


def next_step(
    state: ClusterState, declared: Mapping[str, str], retired: Mapping[str, str] | None = None
) -> Step | None:
    """Return the next step towards the `declared` peer URLs by name, or None if the members already match.

    If `retired` is given, only the members in it may be removed: Blocked is raised for a member that is
    neither declared nor retired.
    """
    if not 0 < len(declared) <= MEMBERS_MAX:
        raise Blocked(f"a cluster needs at least one member, and can have at most {MEMBERS_MAX}")
    known_urls = {**declared, **{name: url for name, url in (retired or {}).items() if name not in declared}}
    difference = _compare_members(state, declared, known_urls)
    for name, member in difference.surplus.items():
        if retired is not None and name not in known_urls and member.expected_name not in known_urls:
            remedy = f"add it, or run `sudo clientctl member remove {name}` on a node"
            raise Blocked(f"member {name} is unknown; {remedy}")
    return next(filter(None, (rule(difference) for rule in _RULES)), None)


def next_removal(state: ClusterState, declared: Mapping[str, str]) -> Step | None:
    """Return the next step towards a cluster that has only `declared` members, or None if all its members are
    declared."""
    difference = _compare_members(state, declared, declared)
    if not difference.kept:
        raise Blocked("none of the listed nodes is a member; add one before you remove the others")
    kept_urls = {name: member.peer_urls[0] for name, member in difference.kept.items()}
    return next_step(state, kept_urls) if difference.surplus else None


def check_names(state: ClusterState, declared: Mapping[str, str]) -> None:
    """Raise Blocked if a running member is declared under another name. It would be removed, and its node
    could then only return under the same name."""
    for member in state.members:
        if member.name and member.name not in declared and member.is_in_contact:
            for name, url in declared.items():
                if member.is_at(url):
                    raise Blocked(
                        f"member {member.name} is running at the URL of {name}; correct the name, or stop "
                        "that node to have it replaced"
                    )


def _compare_members(
    state: ClusterState, declared: Mapping[str, str], known: Mapping[str, str]
) -> _Difference:
    """Compare the members with the declared ones. A member that has not joined has no name yet, so it gets
    the name that `known` has for its URL, unless another member has that name."""
    joined_names = {member.name for member in state.members}
    awaited_urls = {name: url for name, url in known.items() if name not in joined_names}
    members = {member.name_among(awaited_urls): member for member in state.members}
    surplus = sorted(members.keys() - declared.keys(), key=lambda name: (name == state.leader, name))
    kept = {name: members[name] for name in declared if name in members}
    return _Difference(declared, kept, {name: members[name] for name in surplus})


def _remove_learner_or_unreachable(difference: _Difference) -> Step | None:
    """Remove surplus learners and unreachable surplus voters first. That is safe, because it never raises the
    number of votes needed from the remaining members."""
    for name, member in difference.surplus.items():
        if not (member.is_voter and member.is_in_contact):
            return Step(Action.REMOVE, name, member.id)
    return None


def _move(difference: _Difference) -> Step | None:
    """Move a member to its declared address, once no surplus member holds that address. A move needs a
    restart, so a healthy member moves only while the other voters are healthy."""
    kept = difference.kept
    holders = {name: difference.holder_of(difference.declared[name]) for name in kept}
    movers = [name for name, holder in holders.items() if holder != name and holder not in difference.surplus]
    if not movers:
        return None
    # Prefer a member whose new address is free, and among those an unhealthy one.
    name = min(movers, key=lambda name: (bool(holders[name]), kept[name].is_healthy))
    unhealthy = [
        other
        for other, member in (kept | difference.surplus).items()
        if member.is_voter and not member.is_healthy
    ]
    return Step(Action.WAIT, unhealthy[0]) if unhealthy and kept[name].is_healthy else Step(Action.MOVE, name)


def _promote(difference: _Difference) -> Step | None:
    """Promote a declared learner before the next member is added."""
    for name, member in difference.kept.items():
        if not member.is_voter:
            return _wait_step_for(name, member) or Step(Action.PROMOTE, name, member.id)
    return None


def _add(difference: _Difference) -> Step | None:
    """Add new members before working ones are removed, if the cluster has room and their addresses are
    free."""
    if len(difference.kept) + len(difference.surplus) < MEMBERS_MAX:
        for name, url in difference.declared.items():
            if name not in difference.kept and not difference.holder_of(url):
                return Step(Action.ADD, name)
    return None


def _remove_working(difference: _Difference) -> Step | None:
    """Remove a reachable surplus voter, but only while all declared members are healthy and without alarms.
    Surplus voters that are unhealthy or have an alarm go first, and then those whose addresses are needed."""
    surplus = difference.surplus
    if not surplus:
        return None
    url_holders = set(map(difference.holder_of, difference.declared.values()))
    name = min(
        surplus, key=lambda name: (_wait_step_for(name, surplus[name]) is None, name not in url_holders)
    )
    waits = (_wait_step_for(other, member) for other, member in difference.kept.items())
    return next(filter(None, waits), Step(Action.REMOVE, name, surplus[name].id))


def _wait_step_for(name: str, member: MemberState) -> Step | None:
    """Return a step that waits for the member to become healthy or for its alarm to clear, or None if no wait
    is needed."""
    if not member.is_healthy:
        return Step(Action.WAIT, name)
    return Step(Action.WAIT_FOR_ALARM, name) if member.has_alarm else None


_RULES: Final[Sequence[Callable[[_Difference], Step | None]]] = (
    _remove_learner_or_unreachable,
    _move,
    _promote,
    _add,
    _remove_working,
)
"""The rules are tried in this order, and the first one that returns a step decides."""
