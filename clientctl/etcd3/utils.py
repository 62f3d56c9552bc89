"""Helpers that programs on python-etcd3 import."""

from typing import Any

from clientctl.internal.key_ranges import prefix_end as increment_last_byte
from clientctl.internal.key_ranges import to_bytes as to_bytes

__all__ = ["increment_last_byte", "lease_to_id", "to_bytes"]


def lease_to_id(lease: Any) -> int:
    """Return the id of a lease that is given as such, as its id, or as None."""
    return int(getattr(lease, "id", lease) or 0)
