"""Automatically replaces a member whose log or files are damaged, like `clientctl member replace`.

Such a member may have forgotten a vote or an acknowledged entry, so keeping its id could break a majority.
The leader therefore removes that id permanently and, in the same change, adds a learner with the same
address. This node becomes that learner with an empty directory, fetches all data, and is then promoted.

With --rejoin-if-removed, a node also starts over once the cluster has removed its member.
"""

from dataclasses import replace
from pathlib import Path

import trio

from raftd.lifecycle.repair import cluster_of
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import BootstrapHandshake, Dial, address_of
from raftd.peers.joining import ask_members, check_removal
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.store import Member, Removed
from raftd.store.files.directory import FORMER_MEMBER_FILE, mark_directory
from raftd.store.salvage import member_id_of, schedule_wipe, set_aside

log = get_logger()

EVENT = "waiting to rejoin the cluster as a new member"
REJOINING = "this member was removed: deleting its data, and waiting to be added again"


def has_others(configuration: NodeConfiguration) -> bool:
    """True if there are other members that could replace this one."""
    return len(configuration.members) > 1 and not configuration.force_new_cluster


def may_rejoin(configuration: NodeConfiguration) -> bool:
    """True if this node starts over after its removal, instead of exiting."""
    return configuration.rejoin_if_removed and has_others(configuration)


async def prepare_to_rejoin(configuration: NodeConfiguration, directory: Path) -> NodeConfiguration:
    """Schedule the directory to be wiped, and return the configuration with which the node joins as a new
    member. The store must be closed, and the cluster must have removed its member."""
    await trio.to_thread.run_sync(mark_directory, directory, FORMER_MEMBER_FILE)
    await trio.to_thread.run_sync(schedule_wipe, directory)
    return replace(configuration, restore=None)


async def wait_until_replaced(
    configuration: NodeConfiguration, directory: Path, dial: Dial, reason: str
) -> NodeConfiguration:
    """Wait until the cluster has replaced this member, and schedule the directory to be wiped. Return the
    configuration for the next start. The store must be closed. Raises Removed if this member was
    removed and may not rejoin, and StoreRefused if the cluster may lack its writes."""
    member_id = await trio.to_thread.run_sync(member_id_of, directory)
    own = await trio.to_thread.run_sync(cluster_of, directory)
    log.error("the data is damaged: asking to rejoin the cluster as a new member", reason=reason)
    request = peer_pb2.MemberChange(
        action=peer_pb2.MemberChange.REPLACE,
        id=member_id or 0,
        name=configuration.name,
        peer_urls=configuration.peer_urls,
        cluster_token=configuration.initial_cluster_token,
        cluster_id=own.cluster_id if own else 0,
    )
    if own is None and member_id:
        me = Member(member_id, configuration.name, configuration.peer_urls, configuration.client_urls)
        handshake = BootstrapHandshake(configuration.initial_cluster_token, me, configuration.members, dial)
        request.cluster_id = await handshake.own_cluster()
    others = [address_of(url) for name, url in configuration.members.items() if name != configuration.name]
    try:
        reply = await ask_members(request, others, dial, EVENT)
        log.warning("this member is restarting without its old data", member=f"{reply.id:x}")
        # Without a cluster id, the leader could not tell whether a recovery has left this node out.
        if not request.cluster_id:
            await trio.to_thread.run_sync(_keep_data, directory, f"kept-{reply.id:x}")
    except Removed as removed:
        if not may_rejoin(configuration):
            raise
        check_removal(removed, own)
        log.warning(REJOINING)
    return await prepare_to_rejoin(configuration, directory)


def _keep_data(directory: Path, name: str) -> None:
    # Mark the directory first, or after a crash the node could bootstrap a cluster.
    mark_directory(directory, FORMER_MEMBER_FILE)
    if set_aside(directory, name):
        log.warning(
            "the old data may contain writes that the cluster is missing, so it has been kept in the data "
            "directory",
            subdirectory=name,
            advice="delete it once you are sure that nothing is missing",
        )
