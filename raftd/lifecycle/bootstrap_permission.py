"""Reads and maintains the files that say whether a node without a cluster may bootstrap one.

With `--initial-cluster-state new`, an empty node may always bootstrap, as in etcd. A machine that is
configured once and boots many times has `existing` instead. It bootstraps a cluster only from a restored data
directory, or from a directory in which somebody has created the file NEW-CLUSTER. Bootstrapping uses up
either permission, and both are lost with the volume, so a node that later finds its volume empty waits to
join.

All functions block.
"""

from raftd.backup.restore import restored_from
from raftd.lifecycle.recovery_flags import recovery_flag
from raftd.lifecycle.start_rules import FirstStart, Peers, Step, first_step
from raftd.options import NodeConfiguration
from raftd.shared.existence import file_exists
from raftd.store import Store
from raftd.store.files.directory import (
    FORMER_MEMBER_FILE,
    NEW_CLUSTER_FILE,
    NO_DATA_FILE,
    mark_directory,
    unmark_directory,
)


def step_for(configuration: NodeConfiguration, store: Store, peers: Peers = Peers.NO_CLUSTER) -> Step:
    """Return how a node without a log enters its cluster, given what its peers have answered."""
    if store.identity.cluster_id is not None:
        return Step.JOIN  # the node has been admitted, and is waiting for its data
    start = FirstStart(
        is_state_new=configuration.initial_cluster_state == "new",
        lists_others=len(configuration.members) > 1,
        flag=recovery_flag(configuration),
        is_restored=configuration.restore is None and bool(restored_from(store)),
        is_permitted=file_exists(store.files / NEW_CLUSTER_FILE),
        is_former_member=is_former_member(store),
        peers=peers,
    )
    return first_step(start)


def is_former_member(store: Store) -> bool:
    """True if the directory once belonged to a cluster, and now belongs to none."""
    return store.identity.cluster_id is None and file_exists(store.files / FORMER_MEMBER_FILE)


def how_to_bootstrap(store: Store) -> str:
    """Return the advice for a node that may not bootstrap a cluster."""
    return (
        'if no node has data any more, see "All nodes have lost their data" in the runbook; a node only '
        f"bootstraps an empty cluster if the file {store.directory / NEW_CLUSTER_FILE} exists when it starts"
    )


def record_state(store: Store) -> None:
    """Bring the directory's marker files up to date when the node starts. Raises StoreRefused."""
    if store.identity.cluster_id is not None:
        end_bootstrap(store)
    elif not restored_from(store):
        mark_directory(store.files, NO_DATA_FILE)


def end_bootstrap(store: Store) -> None:
    """Record that the directory belongs to a cluster. Raises StoreRefused."""
    unmark_directory(store.files, NO_DATA_FILE)
    unmark_directory(store.files, NEW_CLUSTER_FILE)
