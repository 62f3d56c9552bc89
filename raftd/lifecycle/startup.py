"""The main sequence of a raftd process: opens the data directory, forms or rejoins the cluster, serves, and
shuts down. Called by `raftd.main`.

Startup: directory → peer port → cluster formed → Raft running → client port → ready. Shutdown: leadership
transferred and clients moved to the successor → no new calls → running calls drained → writer stopped →
directory closed.
"""

import time
from contextlib import closing
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Final

import trio

from raftd.backup.restore import import_etcd_restore, restore, restored_from
from raftd.backup.revision_bump import bump_to_adopted_revision, proposed_revision
from raftd.kv import TABLES
from raftd.kv.schema.migration import link_step, upgrade_step
from raftd.lifecycle.assembly.core import LEFT_OUT_TEXT, REMOVED_TEXT
from raftd.lifecycle.bootstrap_permission import is_former_member, step_for
from raftd.lifecycle.first_start import (
    check_first_start,
    enter_cluster,
    unless_stopped,
    without_leftover_flags,
)
from raftd.lifecycle.force_new_cluster import (
    ask_and_force,
    delete_force_request,
    finish_fork,
    force_on_request,
    is_force_requested,
    reenable_force_flag,
)
from raftd.lifecycle.member_replacement import (
    REJOINING,
    has_others,
    may_rejoin,
    prepare_to_rejoin,
    wait_until_replaced,
)
from raftd.lifecycle.moved_data import refuse_overlooked_data
from raftd.lifecycle.preflight import load_security
from raftd.lifecycle.recovery_flags import recovery_of
from raftd.lifecycle.repair import Damage, members_of, stored_cluster, without_others
from raftd.lifecycle.restored_cluster import (
    check_initial_members,
    for_bootstrap,
    refuse_overlooked_restore,
    with_restored_address,
)
from raftd.lifecycle.server import Server
from raftd.lifecycle.start_rules import Step
from raftd.monitoring.endpoints import NodeMonitoring
from raftd.monitoring.liveness import why_not_alive
from raftd.node.node import Node
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import BootstrapHandshake, address_of
from raftd.security import Security
from raftd.services.peer import PeerService
from raftd.serving.admission.unsent import UnsentBytes
from raftd.serving.periods import next_period_at
from raftd.serving.process.allocator import release_memory
from raftd.serving.process.daemon import EXIT_FAILURE, EXIT_OK, Daemon
from raftd.serving.transport.descriptors import Priority
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.listener import check_free
from raftd.shared.limits import BUMP_REVISION_AUTO, CHECK_S, LARGE_MESSAGE_BYTES_MAX, POLL_S
from raftd.shared.log import get_logger
from raftd.shared.tasks.containment import spawn_supervised
from raftd.store import (
    Damaged,
    DirectoryReplaced,
    Member,
    Recovered,
    Removed,
    Store,
    StoreRefused,
    verify,
)
from raftd.store.bulk_load import rewrite
from raftd.store.files.pinned_directory import PinnedDirectory
from raftd.store.limits import LOG_DISK_DIVISOR
from raftd.store.snapshot import is_ready

log = get_logger()

UNFLUSHED_QUOTA_DIVISOR: Final = 16
"""Space is measured only in flushed tables, so the unflushed data is limited to the quota divided by this."""
MAX_NAMED_PROBLEMS: Final = 3
"""How many problems of a damaged directory are listed in its one-line error."""
RELEASE_STORE_S: Final = 30.0
"""How long a node that restarts within its process waits for its reads and its last sync."""


class _Ending(Enum):
    """How one run of the node has ended."""

    STOPPED = auto()
    FAILED = auto()
    RESTART = auto()
    """The node must start again, to install or fetch a snapshot or to rejoin."""


async def run(configuration: NodeConfiguration, daemon: Daemon) -> int:
    """Run the node, and return the exit status after a graceful shutdown.

    Raises StoreRefused, DiskFull, Fenced, DirectoryReplaced, NewerFormat, FormationRefused,
    ConfigurationError or AddressInUse. The store is closed only if nothing can still be using it; otherwise
    that is left to the process's exit.
    """
    security = await trio.to_thread.run_sync(load_security, configuration)
    security.clients.warn_if_unrestricted()
    for flag, given, taken in configuration.lowered():
        log.warning("an option exceeds the supported maximum", option=flag, given=given, taken=taken)
    if urls := configuration.overriding_peer_urls:
        log.warning("--initial-cluster overrides --initial-advertise-peer-urls", advertised=",".join(urls))
        # --name may be what is wrong, so this node must not replace the member of that name.
        configuration = replace(configuration, auto_replace_after_s=0.0)
    daemon.on_reload.append(security.reload)
    await trio.to_thread.run_sync(refuse_overlooked_restore, configuration)
    await trio.to_thread.run_sync(refuse_overlooked_data, configuration)
    with closing(await trio.to_thread.run_sync(PinnedDirectory, configuration.directory)) as directory:
        has_ended = trio.Event()
        spawn_supervised(partial(_stop_if_replaced, directory, daemon, has_ended))
        try:
            return await _run_in(directory, configuration, security, daemon)
        finally:
            has_ended.set()


async def _stop_if_replaced(directory: PinnedDirectory, daemon: Daemon, has_ended: trio.Event) -> None:
    """Shut down gracefully once the data directory's path leads elsewhere."""
    while True:
        with trio.move_on_at(next_period_at(CHECK_S)):
            await has_ended.wait()
            return
        try:
            await trio.to_thread.run_sync(directory.check, abandon_on_cancel=True)
        except DirectoryReplaced:  # `_run_in` reports it
            if not has_ended.is_set():  # otherwise the check failed only because the directory was closed
                daemon.shutdown_requested.set()
            return


async def _run_in(
    directory: PinnedDirectory, configuration: NodeConfiguration, security: Security, daemon: Daemon
) -> int:
    """Run the node, and restart it within the process whenever its data is replaced."""
    damage = Damage()
    while True:
        ending = await _run_once(configuration, security, daemon, damage)
        await trio.to_thread.run_sync(directory.check)
        if ending is not _Ending.RESTART:
            return EXIT_OK if ending is _Ending.STOPPED else EXIT_FAILURE
        if damage.is_removed:
            log.warning(REJOINING)
            configuration, damage = await prepare_to_rejoin(configuration, directory.files), Damage()
        elif damage.replace_reason:
            if not has_others(configuration):
                raise without_others(
                    damage.replace_reason, await trio.to_thread.run_sync(members_of, directory.files)
                )
            daemon.status("rejoining the cluster: the data is damaged")
            daemon.ready()
            replacing = partial(
                wait_until_replaced, configuration, directory.files, security.dial, damage.replace_reason
            )
            new_configuration = await unless_stopped(daemon, replacing)
            await trio.to_thread.run_sync(directory.check)
            if new_configuration is None:
                return EXIT_OK
            configuration, damage = new_configuration, Damage()


async def _run_once(
    configuration: NodeConfiguration, security: Security, daemon: Daemon, damage: Damage
) -> _Ending:
    """Run the node until it stops. What a restart has to repair is recorded in `damage`."""
    try:
        store, configuration = await _open(configuration, security)
    except Damaged as damaged:
        damage.replace_reason = damaged.text
        return _Ending.RESTART
    daemon.why_not_alive = lambda: why_not_alive(store, None)
    await _check_client_addresses(configuration, store)
    server = await _serve_and_record_damage(configuration, security, store, daemon, damage)
    if has_snapshot := await trio.to_thread.run_sync(is_ready, store.files):
        damage.refetch_reason = ""
    will_restart = (has_snapshot or damage.needs_restart) and not daemon.shutdown_requested.is_set()
    timeout_s = RELEASE_STORE_S if will_restart else 0
    if server is not None and not await _wait_until_store_is_released(server.node, timeout_s):
        return _end_with_store_open(server.node, will_restart=will_restart)
    await trio.to_thread.run_sync(store.close)
    if server is not None and server.node.is_removed and not damage.is_removed:
        raise Removed(LEFT_OUT_TEXT if server.core.links.is_left_out else REMOVED_TEXT)
    return _Ending.RESTART if will_restart else _Ending.STOPPED


async def _check_client_addresses(configuration: NodeConfiguration, store: Store) -> None:
    """If a client address is in use, close the store and raise OSError. The addresses are bound only after
    the cluster has formed, which would be too late: the other members have stored them by then."""
    try:
        for url in configuration.served_client_urls:
            await check_free(address_of(url))
    except OSError:
        await trio.to_thread.run_sync(store.close)
        raise


async def _wait_until_store_is_released(node: Node, timeout_s: float) -> bool:
    """Wait until no thread of a stopped node uses the store. Return False after `timeout_s`."""
    # Count the polls, so that a pause of the process uses up no time.
    for _ in range(int(timeout_s / POLL_S)):
        if node.has_released_store:
            break
        await trio.sleep(POLL_S)
    return node.has_released_store


def _end_with_store_open(node: Node, *, will_restart: bool) -> _Ending:
    """Log why the store cannot be closed. A restart within this process is impossible then."""
    if node.is_writer_hung:
        log.error("the disk is not responding: stopping without closing the data directory")
        return _Ending.FAILED
    log.warning("a read is still running: stopping without closing the data directory")
    return _Ending.FAILED if will_restart else _Ending.STOPPED


async def _open(configuration: NodeConfiguration, security: Security) -> tuple[Store, NodeConfiguration]:
    """Open the store, force a new cluster if that is asked for, and check that the node may start. Also
    return the configuration, with the name and the address that the directory determines."""
    store = await trio.to_thread.run_sync(_open_store, configuration)
    configuration = configuration.with_name(store.identity.name or configuration.name)
    try:
        configuration = await without_leftover_flags(configuration, store, security.dial)
        await trio.to_thread.run_sync(_restore, configuration, store)
        configuration = await trio.to_thread.run_sync(with_restored_address, configuration, store.files)
        initial = await trio.to_thread.run_sync(for_bootstrap, configuration, store)
        await check_initial_members(configuration, initial, security.dial)
        if await trio.to_thread.run_sync(is_force_requested, store):
            await force_on_request(configuration, store, security.dial)
        elif configuration.force_new_cluster and store.identity.cluster_id is not None:
            await ask_and_force(configuration, store, security.dial)
        await trio.to_thread.run_sync(check_first_start, initial, store)
    except Exception:
        await trio.to_thread.run_sync(store.abandon)
        raise
    return store, configuration


def _open_store(configuration: NodeConfiguration) -> Store:
    store = Store.open(
        configuration.directory,
        tables=TABLES,
        kept_entries=configuration.snapshot_count,
        max_unflushed_bytes=configuration.quota_bytes // UNFLUSHED_QUOTA_DIVISOR,
    )
    try:
        store.trimming.max_bytes = min(store.trimming.max_bytes, store.space().disk_bytes // LOG_DISK_DIVISOR)
        store.claim(_member_name(configuration, store), configuration.initial_cluster_token)
        if configuration.verify_data and (problems := verify(store).problems):
            raise StoreRefused("; ".join(problem.text for problem in problems[:MAX_NAMED_PROBLEMS]))
        _upgrade(store)
        import_etcd_restore(store)
        if not configuration.force_new_cluster:
            reenable_force_flag(store)
    except BaseException:
        store.abandon()
        raise
    return store


def _restore(configuration: NodeConfiguration, store: Store) -> None:
    if configuration.restore is not None:
        lineage_id = stored_cluster(store).cluster_id if store.has_log else 0
        restore(store, configuration.restore, configuration.bump_revision, lineage_id)


def _member_name(configuration: NodeConfiguration, store: Store) -> str:
    """Return the member's name. A member of a cluster keeps its stored name, since the given one is often the
    host name, which may change. But if --initial-cluster lists both names, the directory belongs to another
    member."""
    name, known = configuration.name, store.identity.name
    is_free = store.identity.cluster_id is None
    if is_free or known in (name, None) or {name, known} <= configuration.members.keys():
        return name
    log.warning("the data directory has a different member name: keeping that name", given=name, name=known)
    return known


def _upgrade(store: Store) -> None:
    started_s = time.monotonic()
    versions = rewrite(store, upgrade_step)
    rewrite(store, link_step)
    if versions:
        seconds = round(time.monotonic() - started_s, 1)
        log.info("migrated data from an earlier release", versions=versions, seconds=seconds)


def _recover(store: Store, bump_revision: int | None) -> Recovered:
    """Complete a restore or --force-new-cluster, and return the state from which the node starts."""
    recovered = store.recover()
    bump_to_adopted_revision(store)
    if bump_revision is None or is_force_requested(store):
        bump_revision = BUMP_REVISION_AUTO
    has_forked = finish_fork(store, recovered.entries, bump_revision)
    delete_force_request(store)  # delete the request only now, so that a crash does not lose the bump
    return store.recover() if has_forked else recovered


async def _serve_and_record_damage(
    configuration: NodeConfiguration, security: Security, store: Store, daemon: Daemon, damage: Damage
) -> Server | None:
    """Serve as a member. Return the server once it has stopped, or None if no server was started because the
    cluster has not formed or data had to be fetched. Damage stops the node and is recorded in `damage`."""
    servers: list[Server] = []
    try:
        await _serve_as_member(configuration, security, store, daemon, damage, servers)
    except Exception as error:
        _, other_errors = ExceptionGroup("", [error]).split(Removed)
        if other_errors is None and may_rejoin(configuration):
            damage.is_removed = True
        elif not await trio.to_thread.run_sync(damage.record, error, store):
            raise
        elif damage.refetch_reason and not damage.replace_reason:
            log.error(
                "a table is damaged: fetching all data from the other members", reason=damage.refetch_reason
            )
    if servers and servers[0].has_obsolete_data:
        damage.is_removed = may_rejoin(configuration)
    return servers[0] if servers else None


async def _serve_as_member(
    configuration: NodeConfiguration,
    security: Security,
    store: Store,
    daemon: Daemon,
    damage: Damage,
    servers: list[Server],
) -> None:
    """Serve until asked to stop. The server is appended to `servers` as soon as it exists."""
    initial = await trio.to_thread.run_sync(for_bootstrap, configuration, store)
    me = Member(store.identity.member_id, initial.name, initial.peer_urls, initial.client_urls)
    handshake = await _make_handshake(initial, security, store, me)
    peer_service = PeerService(handshake)
    monitoring = NodeMonitoring(store, configuration.allowed_hosts)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(security.run)
        nursery.start_soon(monitoring.pages.watch_lag)
        if urls := configuration.listen_metrics_urls:
            log.info(
                "serving metrics", on=await nursery.start(monitoring.pages.serve, urls, security.clients)
            )
        addresses = [address_of(url) for url in configuration.listen_peer_urls]
        unsent = UnsentBytes()
        nursery.start_soon(unsent.run)
        # No grace period: when this is cancelled, the node has already stopped.
        serve_members = partial(
            serve,
            guard=security.peers,
            grace_s=0.0,
            admission=unsent,
            receive_bytes=LARGE_MESSAGE_BYTES_MAX,
            priority=Priority.OPERATIONS,
        )
        await nursery.start(serve_members, addresses, [peer_service.service()])
        if damage.refetch_reason or not store.has_log:
            await enter_cluster(initial, store, me, handshake, security.dial, daemon)
        if store.has_log and not damage.refetch_reason:
            recovered = await trio.to_thread.run_sync(_recover, store, configuration.bump_revision)
            # `_recover` may have added a fork.
            handshake.recovery = await trio.to_thread.run_sync(recovery_of, store)
            server = Server(configuration, security, store, recovered, peer_service, handshake.recovery)
            servers.append(server)
            has_restarted = daemon.program is not None
            daemon.program = server
            if has_restarted:
                # The previous server's caches are in reference cycles, and in the heaps of ended threads.
                release_memory()
            membership = server.membership
            handshake.joined(membership, None if membership.changed_at.entry else membership.cluster)
            monitoring.show(server.node, server.services.metrics, membership)
            await server.run(daemon, monitoring.pages)
        nursery.cancel_scope.cancel()


async def _make_handshake(
    configuration: NodeConfiguration, security: Security, store: Store, me: Member
) -> BootstrapHandshake:
    may_bootstrap = await trio.to_thread.run_sync(step_for, configuration, store) is Step.BOOTSTRAP
    handshake = BootstrapHandshake(
        configuration.initial_cluster_token,
        me,
        configuration.members,
        security.dial,
        restored_from=await trio.to_thread.run_sync(restored_from, store),
        cluster_id=lambda: store.identity.cluster_id,
        first_revision=await trio.to_thread.run_sync(proposed_revision, store),
        keeps_restore=may_bootstrap,
    )
    handshake.has_seen_cluster = await trio.to_thread.run_sync(is_former_member, store)
    handshake.may_bootstrap = may_bootstrap
    handshake.recovery = await trio.to_thread.run_sync(recovery_of, store)
    return handshake
