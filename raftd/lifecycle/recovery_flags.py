"""Decides whether --restore or --force-new-cluster is deliberate, or left over from an earlier recovery.

The files that record a flag's use are lost with the volume. The other members still know whether their
cluster has come from a recovery, and from which snapshot file, so this module asks them.
"""

import os

from raftd.backup.restore import record_source, recorded_source, restored_from
from raftd.kv.fork import read_lineage
from raftd.lifecycle.force_new_cluster import spend_flag
from raftd.lifecycle.start_rules import Peers, RecoveryFlag
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import Dial, enquire
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import Expectation, IdentifyReply, Recovery
from raftd.store import Store

log = get_logger()


def recovery_flag(configuration: NodeConfiguration) -> RecoveryFlag:
    """Return the recovery flag that this node was started with. Blocks."""
    if configuration.force_new_cluster:
        return RecoveryFlag.FORCE
    if configuration.restore is None:
        return RecoveryFlag.NONE
    return (
        RecoveryFlag.RESTORE if os.path.exists(configuration.restore) else RecoveryFlag.RESTORE_WITHOUT_FILE
    )


def recovery_of(store: Store) -> Recovery | None:
    """Return the recovery that this member's cluster has come from, if any. Blocks."""
    with store.read() as reader:
        has_ancestors = bool(read_lineage(reader, 0).ancestors)
    if not (has_ancestors or restored_from(store)):  # a snapshot of etcd has no lineage
        return None
    return Recovery(snapshot_name=os.path.basename(recorded_source(store).path))


def may_be_left_over(configuration: NodeConfiguration, message: IdentifyReply | Expectation) -> bool:
    """True if this node's recovery flag may have produced the cluster of the member that sent `message`."""
    if not message.HasField("recovery"):
        return False
    # A member that has joined later knows no file. Only the names are compared, because each machine may keep
    # the file in a different directory.
    known_name, path = message.recovery.snapshot_name, configuration.restore
    return not known_name or path is None or known_name == os.fsencode(path.name)


async def ask_peers(configuration: NodeConfiguration, dial: Dial) -> Peers:
    """Ask the other members in --initial-cluster whether a recovery flag of this node is left over."""
    others = {name: url for name, url in configuration.members.items() if name != configuration.name}
    members = [
        reply for reply in (await enquire(others, configuration.name, dial)).values() if reply.cluster_id
    ]
    if any(may_be_left_over(configuration, reply) for reply in members):
        return Peers.RECOVERED
    return Peers.OTHER_ORIGIN if members else Peers.NO_CLUSTER


def record_leftovers(configuration: NodeConfiguration, store: Store) -> None:
    """Record again what was lost with the volume: that this node's recovery flags have been used. Until the
    node is admitted, it can still take part in a deliberate restore. Raises StoreRefused. Blocks."""
    if configuration.force_new_cluster:
        spend_flag(store)
    if configuration.restore is not None and not recorded_source(store).path:
        record_source(store, b"", configuration.restore)
    log.warning(
        "a flag is left over from the recovery of the running cluster, so this node will rejoin that cluster",
        flag="--force-new-cluster" if configuration.force_new_cluster else "--restore",
        remedy="to restore again instead, stop all members, move the old data aside, and start them again",
    )
