"""The liveness check for systemd's watchdog and /livez: should this node be restarted?

The check fails only for a hung disk or a stalled event loop. A node without a leader or a quorum is still
alive.
"""

import time
from typing import Final

from raftd.node.node import Node
from raftd.shared.tasks.clock import current_time
from raftd.store import Store

SYNC_OVERDUE_S: Final = 10.0
TURN_OVERDUE_S: Final = 10.0
"""A healthy node runs a turn of its main loop at least once every three heartbeat intervals."""


def why_not_alive(store: Store, node: Node | None) -> str:
    """Return why the node should be restarted, or an empty string. `node` is None until the cluster has
    formed. Call this on the Trio thread."""
    began = store.commit_began_s
    if began is not None and (took_s := time.monotonic() - began) > SYNC_OVERDUE_S:
        return f"the disk is not responding: a sync has been running for {took_s:.0f} s"
    if node is not None and node.is_running and (idle_s := current_time() - node.turned_at) > TURN_OVERDUE_S:
        return f"the node's main loop has not run for {idle_s:.0f} s"
    return ""
