"""The disk space for a copy of the data. An offline restore imports this module, but not the node."""

from raftd import config
from raftd.store import Store


def missing_bytes(store: Store, size_bytes: int) -> int:
    """Return how much more free disk space is needed to write a file of this size and keep the reserve."""
    space = store.space()
    spare_bytes = min(config.SNAPSHOT_SPARE_BYTES, space.disk_bytes // config.RESERVED_DIVISOR)
    return max(0, size_bytes + spare_bytes - space.free_bytes)
