"""Helpers that python-etcd3 programs import."""

from typing import Any

from clientctl.arguments.key_ranges import to_bytes as to_bytes
from raftd.shared.etcd.key_ranges import prefix_end as increment_last_byte

__all__ = ["increment_last_byte", "lease_to_id", "to_bytes"]


def lease_to_id(lease: Any) -> int:
    """Return a lease's id, given a lease object, an id, or None."""
    return int(getattr(lease, "id", lease) or 0)
