"""Disaster recovery: continues with a single member after the majority is permanently lost (`raftd
--force-new-cluster`).

This begins a new lineage (`raftd.shared.lineage`), in two atomic steps. `force_new_cluster` appends
an entry with the new cluster id to the log, and `finish_fork` applies the log up to it. If a crash separates
them, the next start takes the second step.

Instead of adding the flag to a service and removing it again, an operator can *request* the same by creating
the file FORCE-NEW-CLUSTER in the data directory just before a start.
"""

import secrets
import socket
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from raftd import config
from raftd.backup.restore import restored_from
from raftd.backup.revision_bump import bumped
from raftd.core.messages import Entry, EntryKind, HardState
from raftd.core.quorum import majority
from raftd.kv import StateMachine
from raftd.kv.fork import begin_lineage, bump_to, read_lineage
from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.lifecycle.repair import other_members, stored_cluster
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import BootstrapHandshake, Dial, address_of, clusters_at
from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.shared.settings.hosts import split_address
from raftd.store import (
    ClusterIdentity,
    Member,
    MemberRole,
    Store,
    StoreRefused,
    WriteTransaction,
    form_cluster,
)
from raftd.store.bulk_load import update
from raftd.store.files.directory import (
    FORCE_REQUEST_FILE,
    FORCED_NEW_CLUSTER_FILE,
    SPLIT_OFF_FILE,
    sync_directory,
    unmark_directory,
)
from raftd.store.files.environment import LOG
from raftd.store.files.fence import boot_id
from raftd.store.meta.membership import decode_membership, encode_membership

log = get_logger()

FORCE_RETRY_S: Final = 3600.0
"""A refused --force-new-cluster may be tried again for this long, unless the machine reboots."""
REQUEST_LASTS_S: Final = 600.0
"""A request file that is older than this is ignored and deleted. A file that was forgotten on a running node
must not take effect after a power cut."""


def is_force_requested(store: Store) -> bool:
    """True if the data directory has a recent request file. An older file is deleted. Blocks."""
    try:
        age_s = time.time() - (store.files / FORCE_REQUEST_FILE).stat().st_mtime
    except FileNotFoundError:
        return False
    if abs(age_s) >= REQUEST_LASTS_S:
        log.warning(f"ignoring and deleting the old file {FORCE_REQUEST_FILE}", age_s=int(age_s))
        delete_force_request(store)
    return abs(age_s) < REQUEST_LASTS_S


def delete_force_request(store: Store) -> None:
    """Delete the request file, if there is one. Blocks."""
    unmark_directory(store.files, FORCE_REQUEST_FILE)


async def force_on_request(configuration: NodeConfiguration, store: Store, dial: Dial) -> None:
    """Act on a request file. If the request is refused, the file is deleted, so that the next start is an
    ordinary one. Raises StoreRefused."""
    try:
        if store.identity.cluster_id is not None:
            await trio.to_thread.run_sync(reenable_force_flag, store)
            await ask_and_force(configuration, store, dial)
        else:
            await _bootstrap_alone(configuration, store, dial)
    except StoreRefused:
        await trio.to_thread.run_sync(delete_force_request, store)
        raise


async def _bootstrap_alone(configuration: NodeConfiguration, store: Store, dial: Dial) -> None:
    """Bootstrap a restored cluster without waiting for the other initial members. Raises StoreRefused."""
    if not (snapshot := await trio.to_thread.run_sync(restored_from, store)):
        raise StoreRefused(
            f"data directory {store.directory} has no data to force a new cluster with: start this node "
            "again, and choose the survivor that `clientctl doctor` names"
        )
    other_urls = {name: url for name, url in configuration.members.items() if name != configuration.name}
    cluster_ids = await clusters_at(other_urls, configuration.name, dial)
    if running_names := sorted(name for name, cluster_id in cluster_ids.items() if cluster_id):
        raise StoreRefused(
            f"a cluster is still running on {', '.join(running_names)}, so forcing would create a second "
            "one: stop the nodes there, and restore them too"
        )
    token = configuration.initial_cluster_token + snapshot
    lone_cluster = form_cluster(token, [_own_member(configuration, store)], PAYLOAD_FORMAT)
    await trio.to_thread.run_sync(store.bootstrap, lone_cluster)
    log.warning("this member is bootstrapping the restored cluster on its own", others=sorted(other_urls))


async def ask_and_force(configuration: NodeConfiguration, store: Store, dial: Dial) -> None:
    """Find out which members have come back empty, and then call `force_new_cluster`."""
    others = await trio.to_thread.run_sync(other_members, store) if store.has_log else ()
    me = _own_member(configuration, store)
    handshake = BootstrapHandshake(configuration.initial_cluster_token, me, configuration.members, dial)
    await trio.to_thread.run_sync(force_new_cluster, store, await handshake.empty_members(others))


def _own_member(configuration: NodeConfiguration, store: Store) -> Member:
    return Member(
        store.identity.member_id, configuration.name, configuration.peer_urls, configuration.client_urls
    )


def force_new_cluster(store: Store, empty: Collection[int] = ()) -> None:
    """Make this member the only one of a new cluster. Call this before the node runs.

    The whole log then counts as committed, because some of it may have been acknowledged. The other members
    are refused from now on. Does nothing if the flag is left over from an earlier start, even if the flag had
    no effect at that start. Raises StoreRefused if a majority is reachable; members whose nodes are `empty`
    do not count.
    """
    mark = store.files / FORCED_NEW_CLUSTER_FILE
    if file_exists(mark) and not _is_retry(mark):
        log.warning(
            "--force-new-cluster has already been applied, and is ignored: remove it; it can be used again "
            "after one start without it"
        )
        return
    cluster = stored_cluster(store) if store.has_log else None
    me = None if cluster is None else cluster.member(store.identity.member_id)
    if (
        cluster is not None
        and me is not None
        and (reachable_names := _reachable_majority(cluster, me, empty))
    ):
        if not file_exists(mark):
            _write_mark(mark, f"{boot_id()} {int(time.monotonic())}")
        raise StoreRefused(
            f"--force-new-cluster would lose data: {', '.join(reachable_names)} can be reached, so the "
            "majority is not lost; start this member without the flag or, if their data is damaged, stop "
            "them first"
        )
    if cluster is not None and me is not None and not _forked_cluster_id(store, store.recover().entries):
        _append_fork(store, cluster, me)
    (store.files / SPLIT_OFF_FILE).unlink(missing_ok=True)
    spend_flag(store)  # do this last, so that a crash cannot use up a flag that has had no effect


def _append_fork(store: Store, cluster: ClusterIdentity, me: Member) -> None:
    lost_members = [member for member in cluster.members if member.id != me.id]
    for member in lost_members:
        cluster = cluster.without(member.id)
    lone_cluster = cluster.with_member(replace(me, role=MemberRole.VOTER))
    forked_cluster = replace(lone_cluster, cluster_id=secrets.randbits(64) or 1)
    term = store.recover().hard_state.term + 1
    entry = Entry(
        store.position.last_index + 1, term, EntryKind.MEMBERSHIP, encode_membership(forked_cluster)
    )
    store.write_log([(HardState(term, None), [entry])])
    store.commit_log()
    log.warning(
        "this member is continuing as a single-node cluster: writes that only the other members had are lost",
        others=[member.name or f"{member.id:x}" for member in lost_members],
        last_entry=entry.index - 1,
    )


def finish_fork(store: Store, entries: Sequence[Entry], bump_revision: int) -> bool:
    """If the unapplied `entries` end with the entry that `force_new_cluster` appended, apply them all, begin
    the new lineage and return True."""
    if not (cluster_id := _forked_cluster_id(store, entries)):
        return False
    parent_id = stored_cluster(store).cluster_id
    state_machine = StateMachine()
    with store.read() as reader:
        # The fork is at the applied revision, because only the applied entries are known to be committed. The
        # parent cluster may have overwritten the later ones.
        lineage = read_lineage(reader, parent_id).forked(cluster_id, state_machine.current_revision(reader))

    def apply(transaction: WriteTransaction) -> None:
        for entry in entries:
            transaction.begin_entry()
            state_machine.apply(transaction, entry)
        begin_lineage(transaction, lineage)
        bump_to(transaction, bumped(state_machine.current_revision(transaction), bump_revision))

    update(store, apply, entries[-1].index)
    with store.read() as reader:
        revision = state_machine.current_revision(reader)
    log.info("starting a new lineage", cluster=f"{cluster_id:x}", parent=f"{parent_id:x}", revision=revision)
    return True


def _forked_cluster_id(store: Store, entries: Sequence[Entry]) -> int:
    """Return the new cluster id if the unapplied `entries` end with the entry that `force_new_cluster`
    appended; otherwise 0."""
    if not entries or entries[-1].kind is not EntryKind.MEMBERSHIP:
        return 0
    cluster_id = decode_membership(entries[-1].payload, LOG, entries[-1].index).cluster_id
    return 0 if cluster_id == stored_cluster(store).cluster_id else cluster_id


def spend_flag(store: Store) -> None:
    """Make the following starts ignore --force-new-cluster."""
    _write_mark(store.files / FORCED_NEW_CLUSTER_FILE, "")


def reenable_force_flag(store: Store) -> None:
    """Record that the node was started without the flag, which re-enables it."""
    (store.files / FORCED_NEW_CLUSTER_FILE).unlink(missing_ok=True)


def _is_retry(mark: Path) -> bool:
    """True if the flag was refused recently and since the last boot, which means that an operator is trying
    again. A flag that is left in the configuration of a stopped node must not take effect after the next
    power cut."""
    boot, _, refused_at = mark.read_text("ascii", "replace").partition(" ")
    is_this_boot = boot == boot_id() and refused_at.isdecimal()
    return is_this_boot and 0 <= time.monotonic() - int(refused_at) < FORCE_RETRY_S


def _write_mark(mark: Path, content: str) -> None:
    mark.touch(mode=0o600)
    mark.write_text(content)
    sync_directory(mark.parent)


def _reachable_majority(cluster: ClusterIdentity, me: Member, empty_ids: Collection[int]) -> list[str]:
    """Return the names of the other voters that can be reached, if they are a majority with this member."""
    other_voters = [
        member for member in cluster.members if member.id in cluster.voters and member.id != me.id
    ]
    reachable_names = [
        member.name
        for member in other_voters
        if member.id not in empty_ids and any(map(_is_listening, member.peer_urls))
    ]
    own_votes = 1 if me.role is MemberRole.VOTER else 0
    return reachable_names if len(reachable_names) + own_votes >= majority(len(cluster.voters)) else []


def _is_listening(url: str) -> bool:
    """True if the URL accepts TCP connections."""
    try:
        with socket.create_connection(split_address(address_of(url)), timeout=config.IDENTIFY_TIMEOUT_S):
            return True
    except OSError:
        return False
