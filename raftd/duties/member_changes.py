"""Membership changes on the leader: executes them one at a time, promotes joining members that have
caught up, and keeps the cluster's format level current."""

import math
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.core.progress import ProgressState
from raftd.core.proposal import ChangeInProgress, NotLeader, Overloaded, Proposed
from raftd.duties.alarms import Alarms
from raftd.duties.member_rules import ClusterView, apply_change, has_reachable_majority, removal_refusal
from raftd.kv.applied import Applied
from raftd.kv.schema.log_entry import COMMANDS_FORMAT, Kind, single
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.proposals import execute
from raftd.peers.links import PeerLinks
from raftd.serving.events import any_of
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import CAUGHT_UP_ENTRIES, INTERVAL_S, POLL_S, REQUEST_TIMEOUT_S
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import MemberChange, MemberChangeReply
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.future import Future
from raftd.store import ClusterIdentity, MemberRole
from raftd.store.meta.membership import encode_membership

log = get_logger()

PROMOTION_CHECK_S: Final = 0.2
TEST_WRITE_TIMEOUTS: Final = 2
"""Before a voter is removed, the others have this many election timeouts to sync a new entry."""
WAIT_SHARE: Final = 0.8
"""The wait for that sync, and the wait for a promotion, each take at most this share of the call's remaining
time, so that a refusal still reaches the caller."""
ANNOUNCEMENT_LASTS_S: Final = 3 * REQUEST_TIMEOUT_S
"""How long the leader remembers the new URLs that a member has announced. The member repeats its announcement
every REQUEST_TIMEOUT_S until the URLs are recorded."""

type _Attempt = Callable[[MemberChange, float], Awaitable[MemberChangeReply | None]]
"""One attempt to make a change before a deadline. It returns None if the change must be attempted again."""


class MemberChanges:
    """`execute` makes one change, and `run` does the background work."""

    def __init__(
        self,
        node: Node,
        membership: Membership,
        links: PeerLinks,
        alarms: Alarms,
        election_timeout_ms: int,
        replace_after_s: float = 0.0,
    ) -> None:
        self._alarms = alarms
        self._node = node
        self._membership = membership
        self._links = links
        self._election_timeout_ticks = election_timeout_ms // config.TICK_MS
        self._replace_after_ms = math.ceil(replace_after_s * 1000)
        self._join_asked_at: dict[int, float] = {}
        """When each member last asked to join. These requests are its only sign of life while it fetches its
        data."""
        self._url_announcements: dict[int, tuple[float, MemberChange]] = {}
        """For each member that has recently announced new URLs for itself: the time, and the announcement."""
        self._change_lock = trio.Lock()
        self._declaration = membership.cluster.declaration
        self._declared_at = -math.inf
        """When the operator's command for `_declaration` began. For a declaration that another leader
        recorded, it is the time at which this node applied it, or -inf if it was already in the log at
        startup."""
        self._first_new_index = node.last_index + 1
        """Entries before this one were already in the log at startup."""
        node.follow(self._note_declaration)

    def _note_declaration(self, entry: Entry, applied: Applied) -> None:
        if entry.kind is EntryKind.MEMBERSHIP and self._membership.cluster.declaration != self._declaration:
            self._declaration = self._membership.cluster.declaration
            is_new = self._declaration is not None and entry.index >= self._first_new_index
            self._declared_at = current_time() if is_new else -math.inf

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._promote_joining_members)
            nursery.start_soon(self._record_format)

    async def _record_format(self) -> None:
        """Record in the log the format level that all members have announced, because a later leader may not
        have heard from every member."""
        while True:
            with trio.move_on_after(INTERVAL_S if self._node.is_leader else math.inf):
                await self._node.soft_state_changed.wait()
            if not self._node.is_leader:
                continue
            if self._with_announced_format() == self._membership.cluster:
                continue
            deadline = current_time() + REQUEST_TIMEOUT_S
            with suppress(Status):  # the next check tries again
                async with self._change_lock:
                    await self._wait_for_last_change(deadline)
                    await self._propose_format(deadline)

    def _with_announced_format(self) -> ClusterIdentity:
        level = self._links.format_level
        return replace(self._membership.cluster, payload_format=0 if level == COMMANDS_FORMAT else level)

    async def _propose_format(self, deadline: float) -> None:
        after = self._with_announced_format()
        if self._node.is_settled and after != self._membership.cluster:
            proposed = await self._propose(encode_membership(after), deadline)
            if isinstance(proposed, Proposed):
                await self._wait_until_applied(proposed, deadline)
                log.info("the cluster's format level has changed", format=self._links.format_level)

    async def _promote_joining_members(self) -> None:
        """Promote joining members to voters."""
        while True:
            changed = self._membership.changed
            joining_ids = [
                member.id for member in self._membership.members if member.role is MemberRole.JOINING
            ]
            if not joining_ids:
                await changed.wait()
                continue
            await trio.sleep(PROMOTION_CHECK_S)
            if not self._node.is_leader:
                continue
            for member_id in joining_ids:
                if member_id in self._caught_up_followers():
                    promotion = MemberChange(action=MemberChange.PROMOTE, id=member_id)
                    try:
                        await self.execute(promotion, current_time() + REQUEST_TIMEOUT_S)
                    except Status as failed:
                        log.warning(
                            "a member has not been promoted yet",
                            member=f"{member_id:x}",
                            name=self._node.name_of(member_id),
                            reason=failed.text,
                        )

    async def execute(self, change: MemberChange, deadline: float) -> MemberChangeReply:
        """Make the change, or reply `not_leader`. Raises Status with an outcome."""
        attempt: _Attempt
        match change.action:
            case MemberChange.DECLARE:
                attempt = partial(self._try_declaration, current_time() - change.age_ms / 1000)
            case MemberChange.JOIN:
                attempt = self._try_join
            case MemberChange.REMOVE:
                await self._wait_for_promotion(change, deadline)
                attempt = self._try_removal
            case _:
                attempt = self._try_change
        async with self._change_lock:
            while self._node.is_leader:
                await self._wait_for_last_change(deadline)
                self._note_announcement(change)
                if (reply := await attempt(change, deadline)) is not None:
                    return reply
        return MemberChangeReply(not_leader=True)

    async def _try_declaration(
        self, began_at: float, change: MemberChange, deadline: float
    ) -> MemberChangeReply | None:
        """Record the declared members, unless a command that began after `began_at` has already declared its
        own. The reply then shows the caller that later declaration."""
        if began_at < self._declared_at:
            return self._reply(member_id=0)
        if (reply := await self._try_change(change, deadline)) is not None:
            self._declared_at = began_at
        return reply

    async def _try_join(self, change: MemberChange, deadline: float) -> MemberChangeReply | None:
        """Let a node join, and count its request as a sign of life."""
        after, member_id = self._members_after(change)
        self._join_asked_at = {
            member: at for member, at in self._join_asked_at.items() if after.member(member)
        }
        self._join_asked_at[member_id] = current_time()
        return await self._replicate(change, after, member_id, deadline)

    async def _try_removal(self, change: MemberChange, deadline: float) -> MemberChangeReply | None:
        """Remove a member. A leader cannot remove itself, so it hands over, and the caller asks again."""
        after, member_id = self._members_after(change)
        if member_id == self._node.node_id:
            await self._transfer_leadership(deadline)
            return MemberChangeReply(not_leader=True)
        return await self._replicate(change, after, member_id, deadline)

    async def _try_change(self, change: MemberChange, deadline: float) -> MemberChangeReply | None:
        after, member_id = self._members_after(change)
        return await self._replicate(change, after, member_id, deadline)

    def _members_after(self, change: MemberChange) -> tuple[ClusterIdentity, int]:
        """Return the membership after the change, and the id of the affected member. Raises Status."""
        return apply_change(self._membership.cluster, change, self._cluster_view())

    async def _replicate(
        self, change: MemberChange, after: ClusterIdentity, member_id: int, deadline: float
    ) -> MemberChangeReply | None:
        """Propose the membership `after`, and wait until it is applied. Return None if nothing was proposed,
        because the leadership has changed or Raft is not ready for another change."""
        before = self._membership.cluster
        term = self._node.term
        if after == before:
            return self._reply(member_id)
        if set(before.voters) - set(after.voters):
            await self._test_remaining_voters(after, deadline, is_declared=change.generation > 0)
            if not self._leads_in(term):
                return None
        match await self._propose(encode_membership(after), deadline):
            case Proposed() as proposed:
                await self._wait_until_applied(proposed, deadline)
                _log_change(change, member_id, before, after)
                return self._reply(member_id)
            case Overloaded():
                raise errors.TOO_MANY_REQUESTS.not_done()
            case ChangeInProgress():
                await trio.sleep(config.READ_RETRY_S)
        return None

    async def _wait_for_promotion(self, removal: MemberChange, deadline: float) -> None:
        """Delay a removal that would leave too few reachable voters, for as long as a running member is about
        to be promoted."""
        with trio.move_on_after(WAIT_SHARE * max(0.0, deadline - current_time())):
            while self._node.is_leader and self._awaits_promotion(removal.id):
                with trio.move_on_after(PROMOTION_CHECK_S):
                    await self._membership.changed.wait()

    def _awaits_promotion(self, removed_id: int) -> bool:
        view = self._cluster_view()
        after = self._membership.cluster.without(removed_id)
        timeout_ms = self._election_timeout_ticks * config.TICK_MS
        return not has_reachable_majority(after, view) and any(
            member.role is MemberRole.JOINING
            and member.has_joined
            and view.silent_ms.get(member.id, 0) < timeout_ms
            for member in after.members
        )

    def _note_announcement(self, change: MemberChange) -> None:
        now = current_time()
        # An update by an operator has no client URLs.
        if change.action == change.UPDATE and change.client_urls:
            self._url_announcements[change.id] = now, change
        self._url_announcements = {
            member: (announced_at, announcement)
            for member, (announced_at, announcement) in self._url_announcements.items()
            if now - announced_at < ANNOUNCEMENT_LASTS_S
        }

    def _leads_in(self, term: int) -> bool:
        return self._node.is_leader and self._node.term == term

    async def _test_remaining_voters(
        self, after: ClusterIdentity, deadline: float, *, is_declared: bool
    ) -> None:
        """Append a test entry, and wait until enough voters of `after` have synced it to show that the
        cluster can do without the removed voter. Raises Status if they do not. Returns early if this node
        stops leading."""
        node = self._node
        now = current_time()
        term, test_index = node.term, node.last_index + 1
        longest_s = TEST_WRITE_TIMEOUTS * self._election_timeout_ticks * config.TICK_MS / 1000
        deadline = now + min(longest_s, WAIT_SHARE * (deadline - now))
        refusal: Status | None = None
        async with trio.open_nursery() as nursery:
            # Do not wait for the entry to commit: the voter that is to be removed may be preventing that.
            nursery.start_soon(execute, self._node, single(Kind.COMPACT_STEP, b""))
            while self._leads_in(term):
                status = node.raft_status()
                synced_indexes = {follower.node_id: follower.match_index for follower in status.followers}
                synced_indexes[node.node_id] = status.durable_index
                members_with_entry = [
                    member for member, synced_index in synced_indexes.items() if synced_index >= test_index
                ]
                refusal = removal_refusal(
                    self._membership.cluster,
                    after,
                    self._cluster_view(),
                    members_with_entry,
                    is_declared=is_declared,
                )
                if refusal is None or current_time() >= deadline:
                    break
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()
        if refusal is not None and self._leads_in(term):
            raise refusal

    def _reply(self, member_id: int) -> MemberChangeReply:
        return MemberChangeReply(
            id=member_id,
            leader=self._node.node_id,
            members=encode_membership(self._membership.cluster),
            members_index=self._membership.changed_at.entry,
        )

    def _cluster_view(self) -> ClusterView:
        followers = self._node.raft_status().followers
        in_contact = [
            follower.node_id
            for follower in followers
            if follower.ticks_since_contact < self._election_timeout_ticks
        ]
        new_id = random.SystemRandom().getrandbits(64) or 1
        silent_ms = {
            follower.node_id: follower.ticks_since_contact * config.TICK_MS for follower in followers
        }
        for member_id, asked_at in self._join_asked_at.items():
            # A joining node asks every REQUEST_TIMEOUT_S, so it counts as silent only once a request is
            # overdue.
            overdue_s = current_time() - asked_at - REQUEST_TIMEOUT_S
            silent_ms[member_id] = min(silent_ms.get(member_id, 0), int(overdue_s * 1000))
        reachable = [self._node.node_id, *in_contact]
        return ClusterView(
            reachable,
            self._caught_up_followers(),
            new_id,
            silent_ms,
            self._replace_after_ms,
            self._alarms.corrupt(),
            self._unfit_members(),
            moving={member: change for member, (_, change) in self._url_announcements.items()},
        )

    def _unfit_members(self) -> list[int]:
        """Return the members that are out of space, or sick."""
        return [*self._alarms.out_of_space(), *self._node.health.conditions()]

    def _caught_up_followers(self) -> list[int]:
        status = self._node.raft_status()
        unfit = self._unfit_members()
        return [
            follower.node_id
            for follower in status.followers
            if follower.state is ProgressState.REPLICATE
            and follower.node_id not in unfit
            and follower.ticks_since_contact < self._election_timeout_ticks
            and status.commit_index - follower.match_index < CAUGHT_UP_ENTRIES
        ]

    async def _propose(
        self, payload: bytes, deadline: float
    ) -> Proposed | NotLeader | Overloaded | ChangeInProgress:
        answer: Future[Proposed | NotLeader | Overloaded | ChangeInProgress] = Future()
        self._node.change_members(payload, answer.set)
        await answer.wait(deadline)
        if answer.value is None:
            raise errors.TIMEOUT.unknown()
        return answer.value

    async def _wait_for_last_change(self, deadline: float) -> None:
        """Wait until this node has applied the previous change, on which the next one is based."""
        node = self._node
        with trio.move_on_at(deadline):
            while node.is_leader and node.members_changed_at > node.tables.applied_index:
                await any_of(self._membership.changed, node.soft_state_changed)
            return
        raise errors.TIMEOUT.not_done()

    async def _wait_until_applied(self, proposed: Proposed, deadline: float) -> None:
        """Wait until the change is applied. Raises Status with an unknown outcome if leadership is lost
        first."""
        node = self._node
        position = proposed.index, proposed.term
        with trio.move_on_at(deadline):
            while self._membership.changed_at != position and self._leads_in(proposed.term):
                await any_of(self._membership.changed, node.soft_state_changed)
        if self._membership.changed_at != position:
            raise errors.LEADER_CHANGED.unknown()

    async def _transfer_leadership(self, deadline: float) -> None:
        """Transfer leadership to another node, which can then remove this one."""
        with trio.move_on_at(deadline):
            while self._node.is_leader:
                await self._node.attempt_transfer()


def _log_change(
    change: MemberChange, member_id: int, before: ClusterIdentity, after: ClusterIdentity
) -> None:
    if change.action == change.DECLARE:
        log.always(
            "the declared members were recorded",
            generation=change.generation + 1,
            names=sorted(change.declared),
        )
        return
    member = after.member(member_id) or before.member(member_id)
    action = MemberChange.Action.Name(change.action).lower()
    log.always(
        "the membership has changed",
        action=action,
        member=f"{member_id:x}",
        name=member.name if member else "",
    )
    if change.action == change.JOIN and (
        replaced_members := [member for member in before.members if not after.member(member.id)]
    ):
        event = "a node with an empty data directory has replaced an unresponsive member"
        log.warning(event, name=change.name, former=f"{replaced_members[0].id:x}")
