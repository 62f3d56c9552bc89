"""The liveness check for systemd's watchdog and /livez: should this node be restarted?

Only a hung disk or a stalled event loop fails it. A node without a leader or a quorum is still alive.
"""

import time

import trio

from raftd import config
from raftd.node.node import Node
from raftd.store import Store


def why_not_alive(store: Store, node: Node | None) -> str:
    """Return why the node should be restarted, or an empty string. `node` is None until the cluster has
    formed. Call this on the Trio thread."""
    began = store.commit_began_s
    if began is not None and (took_s := time.monotonic() - began) > config.SYNC_OVERDUE_S:
        return f"the disk hangs: a sync has been running for {took_s:.0f} s"
    if (
        node is not None
        and node.runs
        and (idle_s := trio.current_time() - node.turned_at) > config.TURN_OVERDUE_S
    ):
        return f"the node has made no turn for {idle_s:.0f} s"
    return ""
