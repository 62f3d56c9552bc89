"""Disaster recovery: continues with a single member after the majority is permanently lost (`raftd
--force-new-cluster`)."""

import socket
from dataclasses import replace

from raftd import config
from raftd.core.messages import Entry, EntryKind, HardState
from raftd.core.quorum import majority
from raftd.kv import StateMachine
from raftd.node.membership import Membership
from raftd.peers.bootstrap import address_of
from raftd.shared.log import get_logger
from raftd.store import ClusterIdentity, Member, MemberRole, Store, StoreRefused
from raftd.store.files.directory import FORCED_NEW_CLUSTER_FILE, sync_directory
from raftd.store.meta.membership import encode_membership

log = get_logger()


def force_new_cluster(store: Store) -> None:
    """Append a membership entry that makes this member the only one. Call this before the node runs.

    The whole log then counts as committed, because some of it may have been acknowledged. The other members
    are refused from now on. Does nothing if there are no other members, or if the flag is left over from an
    earlier use. Raises StoreRefused if a majority is reachable.
    """
    mark = store.directory / FORCED_NEW_CLUSTER_FILE
    if mark.exists():
        log.warning(
            "--force-new-cluster has no effect any more: remove it; a start without it allows the next use"
        )
        return
    recovered = store.recover()
    state_machine, member_id = StateMachine(), store.identity.member_id
    with store.read() as reader:
        cluster = Membership(recovered.cluster, state_machine, reader).cluster
        revision = state_machine.current_revision(reader)
    me = cluster.member(member_id)
    if me is None or len(cluster.members) == 1:
        return
    _check_that_majority_is_lost(cluster, me)
    lost = [member for member in cluster.members if member.id != member_id]
    for member in lost:
        cluster = cluster.without(member.id)
    cluster = cluster.with_member(replace(me, role=MemberRole.VOTER))
    term = recovered.hard_state.term + 1
    entry = Entry(store.position.last_index + 1, term, EntryKind.MEMBERSHIP, encode_membership(cluster))
    store.write_log([(HardState(term, None), [entry])])
    store.commit_log()
    mark.touch(mode=0o600)
    sync_directory(store.directory)
    log.warning(
        "this member continues alone: writes that only the others had are lost",
        others=[member.name or f"{member.id:x}" for member in lost],
        revision_at_least=revision,
        last_entry=entry.index - 1,
    )


def allow_next_use(store: Store) -> None:
    """Record that the node was started without the flag, which re-enables it."""
    (store.directory / FORCED_NEW_CLUSTER_FILE).unlink(missing_ok=True)


def _check_that_majority_is_lost(cluster: ClusterIdentity, me: Member) -> None:
    others = [member for member in cluster.members if member.id in cluster.voters and member.id != me.id]
    live = [member.name for member in others if any(map(_is_listening, member.peer_urls))]
    if len(live) + (me.role is MemberRole.VOTER) >= majority(len(cluster.voters)):
        raise StoreRefused(
            f"--force-new-cluster would lose data: {', '.join(live)} can be reached, so the majority is not "
            "lost; start this member without it"
        )


def _is_listening(url: str) -> bool:
    """True if the URL accepts TCP connections."""
    host, _, port = address_of(url).rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout=config.IDENTIFY_TIMEOUT_S):
            return True
    except OSError:
        return False
