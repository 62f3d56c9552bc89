"""Changes a cluster's members to a declared set, one safe step at a time.

    await reconcile(client, {"n1": "https://10.0.1.11:2380", …}, timeout_s=120)

A call records its declaration in the cluster, and the leader accepts the call's steps only while that
declaration is the newest. Each step follows from the declaration and the cluster's present state alone
(`clientctl.tools.members.steps`), so a call that was interrupted is resumed by the next one. Starting and
stopping the nodes is the caller's responsibility.

Of two concurrent calls, the one that began later wins. Each request carries its call's age, so the leader
needs no wall clock. A new leader knows at most when it applied the last declaration, so it may misjudge a
call that began before. If no call is working towards a declaration, `doctor` reports the difference, but
nothing acts on it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.connection.advertised import urls_to_cluster
from clientctl.connection.link import CLUSTER
from clientctl.errors import KeyValueError
from clientctl.tools.members.cluster_status import fetch_cluster_status
from clientctl.tools.members.steps import (
    Action,
    Blocked,
    ClusterState,
    MemberState,
    Step,
    check_names,
    next_removal,
    next_step,
)
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from raftd.shared.quorum import LAGGING_ENTRIES

POLL_S: Final = 0.5
_PERMANENT_CODES: Final = (errors.PERMISSION_DENIED, errors.UNAUTHENTICATED, errors.INVALID_ARGUMENT)


class Superseded(Blocked):
    """A later command has declared other members."""

    def __init__(self, declaration: rpc_pb2.MemberDeclaration) -> None:
        super().__init__(
            f"a later command has declared the members {', '.join(sorted(declaration.members))}, so this "
            "one has stopped; run it again only if you want to override that"
        )


async def observe(client: Administration, others: Sequence[str] = ()) -> ClusterState:
    """Return the cluster's state as its leader knows it. `others` are asked if the endpoints lead to no
    leader. Raises Blocked."""
    status = await fetch_cluster_status(client, others)
    if status.foreign_urls or len({report.table.cluster_id for report in status.nodes.values()} - {0}) > 1:
        raise Blocked("the nodes belong to different clusters; run `clientctl doctor`")
    if (leader := status.leader) is None:
        raise Blocked("no leader is responding; run `clientctl doctor`")
    leader_id = leader.table.member_id
    endpoint = status.sources[leader_id]
    request = rpc_pb2.MemberListRequest(linearizable=True, with_declaration=True)
    try:
        member_list = await client.call_once(CLUSTER["MemberList"], request, endpoint=endpoint)
    except KeyValueError as error:
        raise Blocked(f"cannot list the members: {error.text}") from None
    entries_behind = {**leader.node.entries_behind, leader_id: 0}
    following_ids = {member for member, report in status.nodes.items() if report.table.leader == leader_id}
    working_ids = {member for member in following_ids if not status.has_hung_disk(member)}
    alarmed_ids = {
        alarm.member_id for report in status.nodes.values() for alarm in report.table.alarms.raised
    }
    expected_names = {member.id: member.expected_name for member in status.members}
    members = [
        MemberState(
            member.ID,
            member.name,
            tuple(member.peerURLs),
            is_voter=not member.isLearner,
            is_in_contact=member.ID in entries_behind or member.ID in following_ids,
            is_healthy=member.ID in working_ids
            and entries_behind.get(member.ID, LAGGING_ENTRIES) < LAGGING_ENTRIES,
            has_alarm=member.ID in alarmed_ids,
            expected_name=expected_names.get(member.ID, ""),
            client_urls=tuple(urls_to_cluster(member.clientURLs, member_list.header.cluster_id)),
        )
        for member in member_list.members
    ]
    declaration = member_list.declaration if member_list.HasField("declaration") else None
    return ClusterState(members, status.name_of(leader_id), endpoint, declaration)


async def until_healthy(
    client: Administration, timeout_s: float, check: Callable[[], None] = lambda: None
) -> ClusterState:
    """Wait until all members vote and are healthy, so that one may restart. An alarm does not count, because
    a restart with other settings may be its remedy. Raises Blocked after `timeout_s`. `check` is called
    before each poll, and may raise Blocked to end the wait."""
    deadline = trio.current_time() + timeout_s
    while True:
        await trio.to_thread.run_sync(check)
        try:
            if not (state := await observe(client)).unhealthy_names:
                return state
            reason = f"{', '.join(state.unhealthy_names)} did not catch up; run `clientctl doctor`"
        except Blocked as blocked:
            reason = str(blocked)
        if trio.current_time() >= deadline:
            raise Blocked(f"after {timeout_s:g} s, {reason}")
        await trio.sleep(POLL_S)


async def expel(client: Administration, name: str, timeout_s: float) -> None:
    """Remove the member of this name, if there is one, whatever is declared. The leader refuses if the others
    would have no quorum. Raises Blocked."""
    deadline = trio.current_time() + timeout_s
    while True:
        try:
            state = await observe(client)
            member = next((member for member in state.members if member.name == name), None)
            if member is None:
                return
            request = rpc_pb2.MemberRemoveRequest(ID=member.id)
            await client.call_once(CLUSTER["MemberRemove"], request, endpoint=state.endpoint)
            return
        except (Blocked, KeyValueError) as error:
            if trio.current_time() >= deadline:
                raise Blocked(
                    f"after {timeout_s:g} s, {name} is still needed, and keeps its data: {error}"
                ) from None
        await trio.sleep(POLL_S)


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
    """Record the declaration, and take each `next_step` until none is left. Raises Blocked after `timeout_s`,
    though not before it has looked at the cluster once, and the subclass Superseded for a later declaration.

    `before` is awaited once for each step, for example to start the node, and may raise Blocked. `after` is
    called when the cluster has accepted a change. With `only_remove`, take each `next_removal` instead; if
    there is nothing to remove, that needs no leader.
    """
    began_at = trio.current_time()
    if only_remove and await _has_only_declared_nodes(client, declared):
        return
    applier = _Applier(client, dict(declared), retired, only_remove, before, after, began_at)
    blocker = await applier.advance()
    with trio.move_on_at(began_at + timeout_s):
        while blocker:
            await trio.sleep(POLL_S)
            blocker = await applier.advance()
    if blocker:
        raise Blocked(f"after {timeout_s:g} s, {blocker}")


@dataclass
class _Applier:
    """The state of one call of `reconcile`."""

    client: Administration
    declared: dict[str, str]
    retired: Mapping[str, str] | None
    only_remove: bool
    before: Callable[[Step], Awaitable[None]] | None
    after: Callable[[Step], None] | None
    began_at: float
    _generation: int = 0
    """The generation under which the cluster has recorded this call's declaration; 0 until it is recorded."""
    _client_urls: Sequence[str] = ()
    """The client URLs of the members that were last seen. They are needed because the members at the client's
    endpoints may be removed."""
    _previous_step: Step | None = None
    _begun_steps: set[Step] = field(default_factory=set)

    async def advance(self) -> str:
        """Look at the cluster, and take a step if one is due. Return a message that says what remains to be
        done, or an empty string if the members match. Raises Blocked."""
        previous, self._previous_step = self._previous_step, None
        try:
            state = await observe(self.client, self._client_urls)
        except Blocked as blocked:
            return str(blocked)
        self._client_urls = [url for member in state.members for url in member.client_urls[:1]]
        must_declare = state.declaration is not None and not self._is_recorded(state.declaration)
        if self.retired is None:
            check_names(state, self.declared)
        if self.only_remove:
            step = next_removal(state, self.declared)
        else:
            step = next_step(state, self.declared, self.retired)
        if must_declare and (failure := await self._declare(state)):
            return failure
        if step is None:
            return ""
        self._previous_step = step
        # A new leader has not heard from everybody yet, so a step must hold for two observations.
        if step == previous and (failure := await self._take_step(step, state.endpoint)):
            return failure
        return f"still {step}; run `clientctl doctor`"

    def _is_recorded(self, declaration: rpc_pb2.MemberDeclaration) -> bool:
        """True if the cluster has the members that this call has declared. Raises Superseded."""
        if self._generation and dict(declaration.members) == self.declared:
            self._generation = declaration.generation
        elif 0 < self._generation < declaration.generation:
            raise Superseded(declaration)
        else:
            self._generation = 0
        return self._generation > 0

    async def _declare(self, state: ClusterState) -> str:
        """Record the declaration. Return the reason for a failure, or an empty string. Raises Blocked."""
        assert state.declaration is not None
        replaced_generation = state.declaration.generation
        age_ms = int((trio.current_time() - self.began_at) * 1000)
        declaration = rpc_pb2.MemberDeclaration(
            generation=replaced_generation, members=self.declared, age_ms=age_ms
        )
        request = rpc_pb2.MemberUpdateRequest(declaration=declaration)
        try:
            reply = await self.client.call_once(CLUSTER["MemberUpdate"], request, endpoint=state.endpoint)
        except KeyValueError as error:
            if error.code in _PERMANENT_CODES:
                raise Blocked(f"cannot declare the members: {error}") from None
            return f"cannot declare the members: {error}"
        if dict(reply.declaration.members) != self.declared:
            raise Superseded(reply.declaration)
        self._generation = reply.declaration.generation
        return ""

    async def _take_step(self, step: Step, endpoint: str) -> str:
        """Ask the cluster for the step's change, if it has one. Return the reason for a failure, or an empty
        string. Raises Blocked."""
        if step not in self._begun_steps and self.before is not None:
            await self.before(step)
        self._begun_steps.add(step)
        request: rpc_pb2.MemberAddRequest | rpc_pb2.MemberPromoteRequest | rpc_pb2.MemberRemoveRequest
        match step.action:
            case Action.ADD:
                method = "MemberAdd"
                request = rpc_pb2.MemberAddRequest(peerURLs=[self.declared[step.name]], name=step.name)
            case Action.PROMOTE:
                method = "MemberPromote"
                request = rpc_pb2.MemberPromoteRequest(ID=step.member_id)
            case Action.REMOVE:
                method = "MemberRemove"
                request = rpc_pb2.MemberRemoveRequest(ID=step.member_id)
            case _:
                return ""
        request.generation = self._generation
        try:
            await self.client.call_once(CLUSTER[method], request, endpoint=endpoint)
        except KeyValueError as error:
            if error.code in _PERMANENT_CODES:
                raise Blocked(f"{step} failed: {error}") from None
            return f"{step} failed: {error}"
        if self.after is not None:
            self.after(step)
        return ""


async def _has_only_declared_nodes(client: Administration, declared: Mapping[str, str]) -> bool:
    """True if there is no leader to ask, and the other servers know of no undeclared node."""
    status = await fetch_cluster_status(client)
    names = {member.name for member in status.members if member.name}
    return status.leader is None and bool(names) and names <= declared.keys()
