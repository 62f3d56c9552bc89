"""Validates membership changes and computes the resulting membership. The error texts are etcd's."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import urlsplit

from raftd import config
from raftd.core.quorum import majority
from raftd.peers.links import removed_text
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.lineage import differ
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.peer_pb2 import MemberChange
from raftd.shared.reasons import Reason
from raftd.shared.settings.configuration import client_url
from raftd.shared.settings.unix_urls import socket_path
from raftd.store import ClusterIdentity, Member, MemberRole
from raftd.store.meta.membership import Declaration

MAX_EXPECTED_NAME_CHARACTERS: Final = 128
MAX_DECLARED_CHARACTERS: Final = 1024
"""The limit for a declared member's name and URL together."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The leader's view of the cluster, as needed to validate a membership change."""

    reachable: Collection[int]
    """The members that the leader is in contact with, including itself."""
    caught_up: Collection[int]
    """Members that have almost all entries."""
    new_id: int
    """The id to give a member that is added."""
    silent_ms: Mapping[int, int] = field(default_factory=dict)
    """How long the leader has not heard from each other member, counted from its election at the earliest."""
    replace_after_ms: int = 0
    """The leader's --auto-replace-after."""
    corrupt: Collection[int] = ()
    """The members that have a CORRUPT alarm."""
    out_of_space: Collection[int] = ()
    """The members that have a NOSPACE alarm, or are sick."""
    moving: Mapping[int, MemberChange] = field(default_factory=dict)
    """By member: its recent announcement of new URLs, which are not recorded yet."""


def apply_change(
    cluster: ClusterIdentity, change: MemberChange, view: ClusterView
) -> tuple[ClusterIdentity, int]:
    """Return the cluster after the change, and the id of the affected member. Raises Status."""
    if change.action == MemberChange.DECLARE:
        return _with_declaration(cluster, change), 0
    if change.generation:
        _check_generation(cluster, change)
    if change.action in (MemberChange.JOIN, MemberChange.REPLACE):
        _check_lineage(cluster, change)
    match change.action:
        case MemberChange.ADD:
            if change.is_learner:
                _check_room_for_learner(cluster, view)
            return _add_member(cluster, change, view.new_id)
        case MemberChange.JOIN:
            return _join_member(cluster, change, view)
        case MemberChange.REPLACE:
            return _replace_member(cluster, change, view)
    member = cluster.member(change.id)
    if member is None:
        raise _refusal(*errors.MEMBER_NOT_FOUND)
    match change.action:
        case MemberChange.REMOVE:
            after = cluster.without(member.id)
            _check_majority(after, view)
        case MemberChange.PROMOTE:
            if member.role is MemberRole.VOTER:
                raise _refusal(*errors.MEMBER_NOT_LEARNER)
            if member.id not in view.caught_up:
                raise _refusal(*errors.LEARNER_NOT_READY)
            after = cluster.with_member(replace(member, role=MemberRole.VOTER))
        case _:
            after = _with_new_urls(cluster, change, view.moving)
    return after, member.id


def _with_declaration(cluster: ClusterIdentity, change: MemberChange) -> ClusterIdentity:
    members = tuple(sorted(change.declared.items()))
    is_short = all(len(name) + len(url) <= MAX_DECLARED_CHARACTERS for name, url in members)
    if not (is_short and 0 < len(members) <= config.MAX_MEMBERS):
        text = f"raftd: declare 1 to {config.MAX_MEMBERS} members, with names and URLs of a reasonable length"
        raise _refusal(errors.INVALID_ARGUMENT, text)
    _check_generation(cluster, change)
    return replace(cluster, declaration=Declaration(change.generation + 1, members))


def _check_generation(cluster: ClusterIdentity, change: MemberChange) -> None:
    if change.generation != (0 if cluster.declaration is None else cluster.declaration.generation):
        raise _refusal(
            errors.FAILED_PRECONDITION, "raftd: the declared members have changed: read them again"
        )


def _check_lineage(cluster: ClusterIdentity, change: MemberChange) -> None:
    """Refuse a damaged node whose data belongs to another lineage. After any other answer, the node might
    delete that data."""
    is_unknown_member = change.id != 0 and change.id not in cluster.removed
    is_member = cluster.member(change.id or change.directory_id) is not None
    if not is_member and (is_unknown_member or differ(change.cluster_id, cluster.cluster_id)):
        text = (
            "the cluster was forced, restored or bootstrapped again without this member. This member may "
            "have writes that the cluster is missing, so nothing has been deleted: move its data directory "
            "aside, and start it with an empty one"
        )
        raise _refusal(errors.FAILED_PRECONDITION, text, Reason.DATA_OF_OTHER_LINEAGE)


def _add_member(cluster: ClusterIdentity, change: MemberChange, new_id: int) -> tuple[ClusterIdentity, int]:
    if len(cluster.members) >= config.MAX_MEMBERS:
        raise _refusal(
            errors.FAILED_PRECONDITION, f"raftd: a cluster can have at most {config.MAX_MEMBERS} members"
        )
    urls = _checked_peer_urls(cluster, new_id, change.peer_urls)
    role = MemberRole.LEARNER if change.is_learner else MemberRole.JOINING
    name = change.name[:MAX_EXPECTED_NAME_CHARACTERS]
    return cluster.with_member(Member(new_id, "", urls, (), role, expected_name=name)), new_id


def _join_member(
    cluster: ClusterIdentity, change: MemberChange, view: ClusterView
) -> tuple[ClusterIdentity, int]:
    """Bind a data directory to the member that was added with its peer URL, or to a new member that replaces
    a silent one of the same name. Idempotent for the same directory."""
    if change.directory_id in cluster.removed:
        raise _refusal(errors.NOT_FOUND, removed_text(change.directory_id), Reason.MEMBER_REMOVED)
    for member in cluster.members:
        if change.directory_id in (member.id, member.directory_id):
            return cluster, member.id
    if same_name_member := next((member for member in cluster.members if member.name == change.name), None):
        _check_auto_replacement(cluster, same_name_member, change, view)
        cluster, _ = _replace_member(cluster, change, view)
    urls = set(change.peer_urls)
    added_members = [
        member for member in cluster.members if not member.has_joined and urls & set(member.peer_urls)
    ]
    if not added_members:
        urls_text = ",".join(sorted(urls))
        text = (
            f"no member has been added for {urls_text}: run `clientctl member add {change.name} --peer-urls "
            f"{urls_text}`"
        )
        raise _refusal(errors.FAILED_PRECONDITION, text)
    joined_member = replace(
        added_members[0],
        name=change.name,
        expected_name="",
        client_urls=tuple(change.client_urls),
        directory_id=change.directory_id,
    )
    return cluster.with_member(joined_member), joined_member.id


def _check_auto_replacement(
    cluster: ClusterIdentity, old: Member, change: MemberChange, view: ClusterView
) -> None:
    """Raise Status unless a node with an empty directory may replace `old` now, without an operator. The
    error texts must not vary between attempts, because the node logs each distinct text."""
    conflict = f"the cluster already has a member named {old.name} with a different data directory"
    if not change.replace_after_ms or not view.replace_after_ms:
        text = (
            f"{conflict}: replace it with `clientctl member replace {old.name}`, or give this node a "
            "different --name"
        )
        raise _refusal(errors.FAILED_PRECONDITION, text)
    after_ms = max(change.replace_after_ms, view.replace_after_ms)
    if old.id in view.reachable or view.silent_ms.get(old.id, 0) < after_ms:
        text = (
            f"{conflict}: this node will replace it once it has been unresponsive for {after_ms / 1000:g} s, "
            f"or immediately after `clientctl member replace {old.name}`"
        )
        raise _refusal(errors.FAILED_PRECONDITION, text)
    joining_members = [member for member in cluster.members if member.role is MemberRole.JOINING]
    # Only the replacement of a voter waits. Replacing a non-voter costs no vote, and two joining members must
    # not wait for each other.
    if joining_members and old.role is MemberRole.VOTER:
        joining_name = joining_members[0].name or f"{joining_members[0].id:x}"
        text = (
            f"{conflict}: this node will replace it once member {joining_name} has caught up or has been "
            "removed"
        )
        raise _refusal(errors.FAILED_PRECONDITION, text)
    healthy_voters = set(cluster.voters) & (set(view.reachable) - set(view.corrupt))
    if len(healthy_voters) < majority(len(cluster.voters)):
        text = f"{conflict}: this node will replace it once a majority of the members are healthy"
        raise _refusal(errors.FAILED_PRECONDITION, text)


def _replace_member(
    cluster: ClusterIdentity, change: MemberChange, view: ClusterView
) -> tuple[ClusterIdentity, int]:
    """Remove a member that has lost its log, and add a new member in its place. This counts as a single
    change, because the set of voters changes by only one. The node may repeat the request until it has
    joined."""
    urls = set(change.peer_urls)
    member = next((member for member in cluster.members if member.name == change.name), None)
    if member is None:
        for added_member in cluster.members:
            if not added_member.has_joined and urls & set(added_member.peer_urls):
                return cluster, added_member.id
    if member is None or change.id not in (0, member.id):
        raise _refusal(errors.NOT_FOUND, removed_text(change.id, change.name), Reason.MEMBER_REMOVED)
    if member.id in view.reachable:
        # The member has only just stopped, or another node is running under its name and must not be evicted.
        text = f"member {change.name} is still active: only one node may have this name"
        raise _refusal(errors.FAILED_PRECONDITION, text)
    after = cluster.without(member.id)
    _check_majority(after, view)
    new_urls = _checked_peer_urls(after, view.new_id, change.peer_urls)
    role = MemberRole.LEARNER if member.role is MemberRole.LEARNER else MemberRole.JOINING
    new_member = Member(view.new_id, "", new_urls, (), role, expected_name=member.name)
    return after.with_member(new_member), new_member.id


def _with_new_urls(
    cluster: ClusterIdentity, change: MemberChange, moving: Mapping[int, MemberChange]
) -> ClusterIdentity:
    """Update a member's peer URLs, its client URLs, or both. If the new peer URLs belong to members that are
    `moving` too, those members are updated in the same change. Otherwise two members that have swapped
    addresses would wait for each other forever."""
    moves = {change.id: change}
    for _ in cluster.members:  # each pass extends the chain of moves, which has at most one per member
        wanted_urls = {url for move in moves.values() for url in move.peer_urls}
        holders = [
            member.id
            for member in cluster.members
            if member.id in moving and wanted_urls.intersection(member.peer_urls)
        ]
        moves = {holder: moving[holder] for holder in holders} | moves
    movers = [member for member in cluster.members if member.id in moves]
    # Release all old URLs first, so that a mover may take those of another.
    for member in movers:
        cluster = cluster.with_member(replace(member, peer_urls=()))
    for member in movers:
        move = moves[member.id]
        peer_urls = (
            _checked_peer_urls(cluster, member.id, move.peer_urls) if move.peer_urls else member.peer_urls
        )
        client_urls = tuple(move.client_urls) or member.client_urls
        cluster = cluster.with_member(replace(member, peer_urls=peer_urls, client_urls=client_urls))
    return cluster


def _checked_peer_urls(cluster: ClusterIdentity, member_id: int, urls: Collection[str]) -> tuple[str, ...]:
    """Return the peer URLs, normalized as in the node's flags. Raises Status if one is invalid or belongs to
    another member."""
    try:
        normalized = tuple(url for url in map(client_url, urls) if socket_path(url) or urlsplit(url).port)
    except ValueError:
        normalized = ()
    if not normalized or len(normalized) < len(urls):
        raise _refusal(*errors.MEMBER_BAD_URLS)
    taken_urls = {url for member in cluster.members if member.id != member_id for url in member.peer_urls}
    if taken_urls & set(normalized):
        raise _refusal(*errors.PEER_URL_EXISTS)
    return normalized


def has_reachable_majority(cluster: ClusterIdentity, view: ClusterView) -> bool:
    reachable = set(cluster.voters) & set(view.reachable)
    return bool(cluster.voters) and len(reachable) >= majority(len(cluster.voters))


def _check_majority(after: ClusterIdentity, view: ClusterView) -> None:
    """Refuse a change that would leave the cluster without a reachable quorum."""
    if not has_reachable_majority(after, view):
        raise _refusal(*errors.MEMBER_NOT_ENOUGH_STARTED)


def removal_refusal(
    cluster: ClusterIdentity,
    after: ClusterIdentity,
    view: ClusterView,
    writers: Collection[int],
    *,
    is_declared: bool = False,
) -> Status | None:
    """Check a change that removes a voter. Return None if the cluster can do without that voter, and
    otherwise the refusal.

    `writers` are the members that have just synced a new entry. Mere contact proves nothing, because a member
    with a hung disk still answers. If the change `is_declared`, a reachable voter is not removed until all
    declared voters are fit.
    """
    removed_ids = set(cluster.voters) - set(after.voters)
    alarmed_ids = {*view.corrupt, *view.out_of_space}
    # The other members' alarms count only if the removed voter works. They must not keep an operator from
    # replacing a member that is down or has an alarm itself.
    does_removed_voter_work = bool(removed_ids & (set(view.reachable) - alarmed_ids))
    remaining_voters = [member for member in after.members if member.role is MemberRole.VOTER]
    unfit_voters = [
        member
        for member in remaining_voters
        if member.id not in writers or (does_removed_voter_work and member.id in alarmed_ids)
    ]
    has_fit_majority = len(remaining_voters) - len(unfit_voters) >= majority(len(remaining_voters))
    if not has_fit_majority:
        return _dependency_refusal(unfit_voters[0], writers)
    needs_all_declared = is_declared and not removed_ids.isdisjoint(view.reachable)
    declared = dict(cluster.declaration.members) if needs_all_declared and cluster.declaration else {}
    return next(
        (_dependency_refusal(member, writers) for member in unfit_voters if member.name in declared), None
    )


def _dependency_refusal(unfit: Member, writers: Collection[int]) -> Status:
    problem = "has an alarm or is sick" if unfit.id in writers else "is not writing to its disk"
    text = (
        f"raftd: the cluster would depend on {unfit.name}, which {problem}: repair or remove that member "
        "first"
    )
    return _refusal(errors.FAILED_PRECONDITION, text)


def _check_room_for_learner(cluster: ClusterIdentity, view: ClusterView) -> None:
    """Refuse a learner unless the reachable voters would still be a quorum after its promotion, without
    counting the learner. etcd makes the same check, and tools such as kubeadm rely on it to wait until the
    cluster is healthy."""
    voters = set(cluster.voters)
    if len(voters) > 1 and len(voters & set(view.reachable)) < majority(len(voters) + 1):
        raise _refusal(*errors.UNHEALTHY)


def _refusal(code: int, text: str, reason: Reason | None = None) -> Status:
    return Status(code, text, Outcome.NOT_DONE, reason=reason)
