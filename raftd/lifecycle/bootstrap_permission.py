"""Decides whether a node without a cluster may bootstrap one.

With `--initial-cluster-state new`, an empty node always may, as in etcd. A machine that is configured once
and boots many times has `existing` instead, and bootstraps a cluster only from a restored data directory, or
from one in which somebody has created the file NEW-CLUSTER. Bootstrapping consumes both, and both are
lost with the volume, so a node that later finds its volume empty waits.

All functions block.
"""

from raftd.backup.restore import restored_from
from raftd.options import NodeConfiguration
from raftd.shared.presence import is_present
from raftd.store import Store
from raftd.store.files.directory import NEW_CLUSTER_FILE, NO_DATA_FILE, mark_directory, unmark_directory


def may_bootstrap(configuration: NodeConfiguration, store: Store) -> bool:
    """True if the node may bootstrap a cluster, unless it learns that there is one."""
    if store.identity.cluster_id is not None:
        return False
    # --restore does not count, because it stays in the configuration and would fill each empty volume again.
    is_restored = configuration.restore is None and bool(restored_from(store))
    is_permitted = is_present(store.files / NEW_CLUSTER_FILE)
    return configuration.initial_cluster_state == "new" or is_restored or is_permitted


def how_to_bootstrap(store: Store) -> str:
    """Return the advice for a node that may not bootstrap a cluster."""
    return (
        'if no node has data any more, see "All nodes have lost their data" in the runbook; a node only '
        f"bootstraps an empty cluster if the file {store.directory / NEW_CLUSTER_FILE} exists when it starts"
    )


def record_state(store: Store) -> None:
    """Bring the directory's marks up to date when the node starts. Raises StoreRefused."""
    if store.identity.cluster_id is not None:
        end_bootstrap(store)
    elif not restored_from(store):
        mark_directory(store.files, NO_DATA_FILE)


def end_bootstrap(store: Store) -> None:
    """Record that the directory belongs to a cluster. Raises StoreRefused."""
    unmark_directory(store.files, NO_DATA_FILE)
    unmark_directory(store.files, NEW_CLUSTER_FILE)
