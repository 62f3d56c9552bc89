"""A node's first start: it either forms a new cluster with its peers, or joins one that has added it."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Final

import trio

from raftd.backup.restore import restored_from
from raftd.backup.revision_bump import adopt_revision
from raftd.lifecycle.bootstrap_permission import (
    end_bootstrap,
    how_to_bootstrap,
    is_former_member,
    record_state,
    step_for,
)
from raftd.lifecycle.recovery_flags import ask_peers, record_leftovers
from raftd.lifecycle.repair import other_members, stored_cluster
from raftd.lifecycle.start_rules import Peers, Step
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import (
    BootstrapHandshake,
    ClusterExists,
    Dial,
    FormationRefused,
    OtherOrigin,
    address_of,
)
from raftd.peers.joining import ask_to_join, check_removal
from raftd.peers.links import PeerIdentity, PeerLinks
from raftd.serving.process.daemon import Daemon
from raftd.shared.existence import file_exists
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import MemberChangeReply
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import ClusterIdentity, Member, Removed, Store, StoreRefused
from raftd.store.errors import SplitOff
from raftd.store.files.directory import FORMER_MEMBER_FILE, SPLIT_OFF_FILE
from raftd.store.files.environment import META
from raftd.store.meta.membership import decode_membership

log = get_logger()

_RUNNING_REMEDY: Final = (
    "to rejoin the running cluster, start this node with an empty data directory and without --restore; to "
    "discard that cluster's later writes, stop all nodes of the old cluster, and restore one snapshot on all"
)


async def without_leftover_flags(
    configuration: NodeConfiguration, store: Store, dial: Dial
) -> NodeConfiguration:
    """Return the configuration without its recovery flag, if the flag has no data to act on in an empty
    directory, and the other members show that it is left over from an earlier recovery. Raises
    StoreRefused."""
    cannot_act = await trio.to_thread.run_sync(step_for, configuration, store) is Step.REFUSE_FLAG
    if cannot_act and await _step_after_asking(configuration, store, dial) is Step.JOIN:
        return replace(configuration, restore=None, force_new_cluster=False, initial_cluster_state="existing")
    return configuration


async def _step_after_asking(configuration: NodeConfiguration, store: Store, dial: Dial) -> Step:
    peers = await ask_peers(configuration, dial)
    step = await trio.to_thread.run_sync(step_for, configuration, store, peers)
    if step is Step.JOIN and peers is Peers.RECOVERED:
        await trio.to_thread.run_sync(record_leftovers, configuration, store)
    return step


def check_first_start(configuration: NodeConfiguration, store: Store) -> None:
    """Raise StoreRefused if the node can neither bootstrap a cluster nor join one, or if the directory's
    member has split off. Blocks."""
    if file_exists(store.files / SPLIT_OFF_FILE):
        raise SplitOff
    record_state(store)
    if store.identity.cluster_id is not None:
        return
    step = step_for(configuration, store)
    if step is Step.REFUSE_FLAG:
        flag = "--force-new-cluster" if configuration.force_new_cluster else "--restore"
        raise StoreRefused(
            f"data directory {configuration.directory} does not belong to a cluster, so {flag} has no data "
            "to recover: specify a member's data directory, or remove the flag to start without data"
        )
    if step is Step.BOOTSTRAP:
        return
    if is_former_member(store):
        remedy = f"to bootstrap a new cluster, delete {store.directory / FORMER_MEMBER_FILE}"
        if step is Step.REFUSE_ALONE:
            raise StoreRefused(
                f"data directory {store.directory} used to belong to a cluster: to rejoin it, list its "
                f"members in --initial-cluster; {remedy}"
            )
        log.info("this node used to be a member, so it will only join an existing cluster", remedy=remedy)
        return
    remedy = how_to_bootstrap(store)
    if step is Step.REFUSE_ALONE:
        raise StoreRefused(
            f"data directory {configuration.directory} does not belong to a cluster, and "
            "--initial-cluster-state is existing: specify this member's previous data directory, or "
            f"list the cluster's members in --initial-cluster, as `clientctl deliver` does; {remedy}"
        )
    log.info("this node has no data, and will only join an existing cluster", remedy=remedy)


def warn_if_members_unlisted(configuration: NodeConfiguration, members: Iterable[Member]) -> None:
    """Warn if this node could bootstrap a second cluster after losing its data, because it would not ask all
    members first."""
    if unlisted := configuration.unlisted(member.name for member in members):
        log.warning(
            "--initial-cluster does not list all members: if all the listed ones lose their data, they will "
            "form a new cluster",
            missing=unlisted,
            remedy="list all members, or set --initial-cluster-state existing",
        )


async def enter_cluster(
    configuration: NodeConfiguration,
    store: Store,
    me: Member,
    handshake: BootstrapHandshake,
    dial: Dial,
    daemon: Daemon,
) -> None:
    """Form or join the cluster, waiting for other members as long as necessary. Afterwards the store has a
    log, unless the process is stopping or must restart to install a snapshot. Raises FormationRefused or
    StoreRefused."""
    is_existing = await trio.to_thread.run_sync(step_for, configuration, store) is Step.JOIN
    is_existing |= handshake.has_seen_cluster
    status = "joining the cluster" if is_existing else "forming the cluster: waiting for its members"
    daemon.status(status)
    daemon.ready()  # report ready now, or starting the members one by one would block forever
    if is_existing:
        await unless_stopped(daemon, lambda: _join(configuration, store, me, dial))
    elif refusal := await unless_stopped(
        daemon, lambda: _form(configuration, store, handshake, dial, daemon)
    ):
        log.warning(
            "the cluster already exists, and this data directory is not part of it", reason=refusal.text
        )
        daemon.status("joining the cluster")
        handshake.has_seen_cluster = True
        await unless_stopped(daemon, lambda: _join(configuration, store, me, dial))


async def unless_stopped[R](daemon: Daemon, work: Callable[[], Awaitable[R]]) -> R | None:
    """Return the result of `work`, or None if a shutdown is requested first."""
    result: R | None = None

    async def do_and_end() -> None:
        nonlocal result
        result = await work()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(do_and_end)
        await daemon.shutdown_requested.wait()
        nursery.cancel_scope.cancel()
    return result


async def _form(
    configuration: NodeConfiguration, store: Store, handshake: BootstrapHandshake, dial: Dial, daemon: Daemon
) -> FormationRefused | None:
    """Form the cluster. If the other members already have a cluster that this node should join, return their
    refusal. Any other refusal raises FormationRefused."""
    try:
        cluster = await handshake.form(
            lambda missing: daemon.status(f"forming the cluster: waiting for {', '.join(missing)}")
        )
    except ClusterExists as exists_already:
        return exists_already
    except OtherOrigin as refusal:
        if not await trio.to_thread.run_sync(restored_from, store):
            raise  # this node was not restored, so the tokens differ
        step = await _step_after_asking(configuration, store, dial)
        if step is Step.JOIN:
            return refusal
        remedy = _RUNNING_REMEDY if step is Step.REFUSE_RESTORE else "restore the same snapshot on all nodes"
        raise FormationRefused(f"{refusal.text}: {remedy}") from refusal
    with trio.CancelScope(shield=True):  # the others may already rely on this node
        await trio.to_thread.run_sync(adopt_revision, store, handshake.first_revision)
        await trio.to_thread.run_sync(store.bootstrap, cluster)
        await trio.to_thread.run_sync(end_bootstrap, store)
    return None


async def _join(configuration: NodeConfiguration, store: Store, me: Member, dial: Dial) -> None:
    """Join the cluster, as the member that was added for this node or as a replacement, and fetch a snapshot
    from the leader."""
    peer_urls = [url for name, url in configuration.members.items() if name != configuration.name]
    if store.identity.cluster_id is not None:
        peer_urls += [url for member in other_members(store) for url in member.peer_urls]
    stored_membership = await trio.to_thread.run_sync(stored_cluster, store) if store.has_log else None
    addresses = list(dict.fromkeys(map(address_of, peer_urls)))
    log.info("joining the cluster", members=addresses)
    snapshot = await trio.to_thread.run_sync(restored_from, store)
    if snapshot and store.identity.cluster_id is None:
        log.warning(
            "a cluster already exists: if it admits this node, its data will replace the restored snapshot",
            remedy="to go back to the snapshot, stop all nodes, and restore it on each of them",
        )
    fetcher: SnapshotFetcher | None = None
    async with trio.open_nursery() as nursery:
        while fetcher is None or not fetcher.is_ready.is_set():
            # Ask again whenever the fetch takes long, because the leader may have changed.
            me = replace(me, id=store.identity.member_id)
            reply = await _ask_to_join(configuration, me, addresses, dial, stored_membership)
            cluster = decode_membership(reply.members, META, "")
            if store.identity.cluster_id is None:
                await trio.to_thread.run_sync(store.join, cluster, reply.id)
                await trio.to_thread.run_sync(end_bootstrap, store)
                log.info("joined the cluster", cluster=f"{cluster.cluster_id:x}", member=f"{reply.id:x}")
            if fetcher is None:
                identity = PeerIdentity(reply.id, cluster.cluster_id)
                links = PeerLinks(
                    identity, addresses={}, receive=_ignore, broken=_ignore, restored=_ignore, dial=dial
                )
                fetcher = SnapshotFetcher(store, links)
                nursery.start_soon(fetcher.run)
            other_addresses = {
                member.id: address_of(member.peer_urls[0])
                for member in cluster.members
                if member.id != reply.id
            }
            links.set_peers(
                other_addresses, names=dict.fromkeys(other_addresses, ""), members_index=0, removed=()
            )
            fetcher.need(reply.leader, reply.members_index)
            with trio.move_on_after(REQUEST_TIMEOUT_S):
                await fetcher.is_ready.wait()
        nursery.cancel_scope.cancel()


async def _ask_to_join(
    configuration: NodeConfiguration,
    me: Member,
    addresses: list[str],
    dial: Dial,
    stored_membership: ClusterIdentity | None,
) -> MemberChangeReply:
    """`stored_membership` is the membership in this node's data, if it has any. Raises StoreRefused."""
    token = configuration.initial_cluster_token
    replace_after_s = configuration.auto_replace_after_s
    cluster_id = stored_membership.cluster_id if stored_membership else 0
    try:
        return await ask_to_join(me, token, addresses, dial, replace_after_s, cluster_id)
    except Removed as removed:
        if stored_membership is not None:
            check_removal(removed, stored_membership)
        raise


def _ignore(*_: object) -> None: ...
