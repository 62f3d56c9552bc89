"""Changes a cluster's members to a declared set, one safe step at a time.

    await reconcile(client, {"n1": "https://10.0.1.11:2380", …}, timeout_s=120)

Each step follows from the declaration and the cluster's present state alone, so a call that was interrupted
is resumed by the next one. A declared member is never removed, however long it is silent. Starting and
stopping the nodes is the caller's business.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.connection.link import CLUSTER
from clientctl.errors import KeyValueError
from clientctl.members.survey import LAGGING_ENTRIES, survey
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2

POLL_S: Final = 0.5
_PERMANENT_CODES: Final = (errors.PERMISSION_DENIED, errors.UNAUTHENTICATED, errors.INVALID_ARGUMENT)


class Blocked(Exception):
    """The cluster cannot get further. The text is a one-line message for the operator."""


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
    """It has caught up, and answers clients."""

    def name_among(self, nodes: Mapping[str, str]) -> str:
        """Return its name, or that of the node in `nodes` with its peer URL, or else its id."""
        awaited = (name for name, url in nodes.items() if url.lower() in map(str.lower, self.peer_urls))
        return self.name or next(awaited, f"{self.id:x}")


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The members, the leader's name, and an endpoint through which the leader has answered."""

    members: Sequence[MemberState]
    leader: str
    endpoint: str = ""


class Action(Enum):
    ADD = "adding {}"
    """As a learner, which the leader promotes once it has caught up."""
    PROMOTE = "promoting {}"
    REMOVE = "removing {}"
    MOVE = "waiting for {} to start at its new address"
    """The node announces that address itself."""
    WAIT = "waiting for {} to catch up"


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    name: str
    member_id: int = 0

    def __str__(self) -> str:
        return self.action.value.format(self.name)


def next_step(
    state: ClusterState, declared: Mapping[str, str], retired: Mapping[str, str] | None = None
) -> Step | None:
    """Return the next step towards the `declared` peer URLs by name, or None if the members are those.

    With `retired`, raises Blocked rather than remove a member that is not in it.
    """
    if not declared:
        raise Blocked("a cluster needs at least one member")
    known = {**(retired or {}), **declared}
    members = {it.name_among(known): it for it in state.members}
    surplus = sorted(members.keys() - declared.keys(), key=lambda name: (name == state.leader, name))
    if retired is not None and (unknown := [name for name in surplus if name not in retired]):
        raise Blocked(
            f"member {unknown[0]} is unknown; add it, or run `clientctl member remove {unknown[0]}`"
        )
    # Without these, the quorum needs no more of the members that work.
    for name in surplus:
        if not (members[name].is_voter and members[name].is_in_contact):
            return Step(Action.REMOVE, name, members[name].id)
    ailing = [name for name, it in members.items() if it.is_voter and not it.is_healthy]
    for name, url in declared.items():
        if (member := members.get(name)) is None:
            continue
        if url.lower() not in map(str.lower, member.peer_urls):
            others = [it for it in ailing if it != name]
            return Step(Action.WAIT, others[0]) if others and member.is_healthy else Step(Action.MOVE, name)
        if not member.is_voter:
            return Step(Action.PROMOTE, name, member.id) if member.is_healthy else Step(Action.WAIT, name)
    # Voters that work leave only after all new ones have arrived, and while the others are healthy.
    taken = {url.lower(): name for name in surplus for url in members[name].peer_urls}
    for name, url in declared.items():
        if name not in members and url.lower() not in taken:
            return Step(Action.ADD, name)
    if not surplus:
        return None
    name = next((it for it in surplus if it in ailing), surplus[0])
    if others := [it for it in ailing if it not in surplus]:
        return Step(Action.WAIT, others[0])
    return Step(Action.REMOVE, name, members[name].id)


def next_removal(state: ClusterState, declared: Mapping[str, str]) -> Step | None:
    """Return the next step towards a cluster in which only `declared` nodes run, or None if no other does."""
    # A member that never started has no node to stop, and an earlier declaration may keep adding it.
    members = [it for it in state.members if it.name or it.name_among(declared) in declared]
    present = {it.name_among(declared): it.peer_urls[0] for it in members}
    kept = {name: url for name, url in present.items() if name in declared}
    if not kept:
        raise Blocked("none of the listed nodes is a member; add one before you remove the others")
    return None if kept == present else next_step(replace(state, members=members), kept)


async def observe(client: Administration) -> ClusterState:
    """Return the cluster's state as its leader knows it. Raises Blocked."""
    found = await survey(client)
    if len({it.table.cluster_id for it in found.nodes.values()} - {0}) > 1:
        raise Blocked("the nodes belong to different clusters; stop those that do not belong")
    if (leader := found.leader) is None:
        raise Blocked("no leader answers; run `clientctl doctor`")
    leader_id = leader.table.member_id
    try:
        listed = await client.member_list(endpoint=found.sources[leader_id])
    except KeyValueError as error:
        raise Blocked(f"cannot list the members: {error}") from None
    behind = {**leader.node.entries_behind, leader_id: 0}
    following = {member for member, it in found.nodes.items() if it.table.leader == leader_id}
    members = [
        MemberState(
            it.ID,
            it.name,
            tuple(it.peerURLs),
            is_voter=not it.isLearner,
            is_in_contact=it.ID in behind or it.ID in following,
            is_healthy=it.ID in following and behind.get(it.ID, LAGGING_ENTRIES) < LAGGING_ENTRIES,
        )
        for it in listed.members
    ]
    return ClusterState(members, found.name_of(leader_id), found.sources[leader_id])


async def until_healthy(client: Administration, timeout_s: float) -> ClusterState:
    """Wait until all members vote and are healthy, so that one may restart. Raises Blocked."""
    deadline = trio.current_time() + timeout_s
    while True:
        try:
            state = await observe(client)
            ailing = [it.name_among({}) for it in state.members if not (it.is_voter and it.is_healthy)]
            if not ailing:
                return state
            reason = f"{', '.join(ailing)} did not catch up; run `clientctl doctor`"
        except Blocked as blocked:
            reason = str(blocked)
        await _pause(deadline, timeout_s, reason)


async def reconcile(
    client: Administration,
    declared: Mapping[str, str],
    *,
    timeout_s: float,
    retired: Mapping[str, str] | None = None,
    only_remove: bool = False,
    before: Callable[[Step], Awaitable[None]] | None = None,
    after: Callable[[Step], None] | None = None,
) -> None:
    """Take each `next_step` until none is left. Raises Blocked if the members do not change for `timeout_s`.

    `before` is awaited once for each step, for example to start the node, and may raise Blocked. `after` is
    called when the cluster has accepted a change. With `only_remove`, take each `next_removal` instead; if
    there is nothing to remove, that needs no leader.
    """
    if only_remove and await _has_only(client, declared):
        return
    deadline = trio.current_time() + timeout_s
    previous: Step | None = None
    begun: set[Step] = set()
    seen: set[frozenset[tuple[int, bool]]] = set()
    while True:
        try:
            state = await observe(client)
        except Blocked as blocked:
            previous = None
            await _pause(deadline, timeout_s, str(blocked))
            continue
        if (members := frozenset((it.id, it.is_voter) for it in state.members)) not in seen:
            seen.add(members)
            deadline = trio.current_time() + timeout_s
        if retired is None:
            _check_names(state, declared)
        step = next_removal(state, declared) if only_remove else next_step(state, declared, retired)
        if step is None:
            return
        reason = f"still {step}; run `clientctl doctor`"
        # A new leader has not heard from everybody yet, so a step must hold for two observations.
        if step == previous:
            if step not in begun and before is not None:
                await before(step)
            begun.add(step)
            try:
                if await _take(client, state.endpoint, step, declared) and after is not None:
                    after(step)
            except KeyValueError as error:
                reason = f"{step} failed: {error}"
                if error.code in _PERMANENT_CODES:
                    raise Blocked(reason) from None
        previous = step
        await _pause(deadline, timeout_s, reason)


def _check_names(state: ClusterState, declared: Mapping[str, str]) -> None:
    """Raise Blocked if a running member is declared under another name. It would be removed, and its node
    could then only return under the same name."""
    names = {url.lower(): name for name, url in declared.items()}
    for member in state.members:
        if member.name and member.name not in declared and member.is_in_contact:
            for url in names.keys() & map(str.lower, member.peer_urls):
                raise Blocked(
                    f"member {member.name} runs at the URL of {names[url]}; correct the name, or stop that "
                    "node to have it replaced"
                )


async def _has_only(client: Administration, declared: Mapping[str, str]) -> bool:
    """True if there is no leader to ask, and the other servers know of no undeclared node."""
    found = await survey(client)
    names = {it.name for it in found.members if it.name}
    return found.leader is None and bool(names) and names <= declared.keys()


async def _take(client: Administration, endpoint: str, step: Step, declared: Mapping[str, str]) -> bool:
    """Ask the cluster for the step's change. Returns False if it has none. Raises KeyValueError."""
    if step.action is Action.ADD:
        addition = rpc_pb2.MemberAddRequest(peerURLs=[declared[step.name]], name=step.name)
        await client.call_once(CLUSTER["MemberAdd"], addition, endpoint=endpoint)
    elif step.action is Action.PROMOTE:
        promotion = rpc_pb2.MemberPromoteRequest(ID=step.member_id)
        await client.call_once(CLUSTER["MemberPromote"], promotion, endpoint=endpoint)
    elif step.action is Action.REMOVE:
        removal = rpc_pb2.MemberRemoveRequest(ID=step.member_id)
        await client.call_once(CLUSTER["MemberRemove"], removal, endpoint=endpoint)
    return step.action not in (Action.MOVE, Action.WAIT)


async def _pause(deadline: float, timeout_s: float, reason: str) -> None:
    if trio.current_time() >= deadline:
        raise Blocked(f"after {timeout_s:g} s, {reason}")
    await trio.sleep(POLL_S)
