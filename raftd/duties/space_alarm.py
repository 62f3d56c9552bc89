"""etcd's NOSPACE alarm: decides whether this member is out of space."""

from raftd import config
from raftd.store import Space


class SpaceAlarm:
    """One member's NOSPACE alarm. It is raised when the quota is exceeded or the disk is nearly full, and
    cleared with hysteresis. An alarm raised by an operator can only be cleared by an operator."""

    def __init__(self, quota_bytes: int) -> None:
        self.quota_bytes = quota_bytes
        self._is_raised_manually = False
        self._lacks_space = False

    @property
    def is_raised(self) -> bool:
        return self._is_raised_manually or self._lacks_space

    def update(self, space: Space) -> None:
        """Update the alarm from the current disk usage."""
        spare_capacity = min(config.RESERVED_BYTES, space.disk_bytes // config.RESERVED_DIVISOR)
        spare_disk = min(config.SPARE_DISK_BYTES, space.disk_bytes // config.SPARE_DISK_DIVISOR)
        share = config.SPACE_REGAINED_SHARE if self._lacks_space else 1.0
        self._lacks_space = (
            space.used_bytes > share * self.quota_bytes
            or share * space.available_bytes < spare_capacity
            or share * space.free_bytes < spare_disk
        )

    def check_after_s(self, space: Space) -> float:
        """Return the delay until the next check: less than a fast disk needs to fill half the remaining
        space."""
        available_bytes = min(space.free_bytes, space.available_bytes)
        soon_s = config.SPACE_CHECK_S * available_bytes / (2 * config.RESERVED_BYTES)
        return min(config.SPACE_CHECK_S, max(soon_s, config.SPACE_CHECK_MIN_S))

    def set_manually(self, *, raised: bool) -> None:
        """Raise or clear the alarm for an operator. After it is cleared, the next `update` raises it again
        only if a limit is still exceeded."""
        self._is_raised_manually = raised
        if not raised:
            self._lacks_space = False
