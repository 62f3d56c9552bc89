"""Decides whether a member lacks space, and so has etcd's alarm NOSPACE."""

from raftd import config
from raftd.store import Space


class SpaceAlarm:
    """The alarm of one member. It is raised above the quota or with little room on the disk, and cleared when
    there is clearly enough again; or an operator has raised it, and then only an operator clears it."""

    def __init__(self, quota_bytes: int) -> None:
        self.quota_bytes = quota_bytes
        self._is_ordered = False
        self._lacks_space = False

    @property
    def is_raised(self) -> bool:
        return self._is_ordered or self._lacks_space

    def judge(self, space: Space) -> None:
        """Take up how much space there is now."""
        spare_room = min(config.SPARE_ROOM_BYTES, space.disk_bytes // config.SPARE_ROOM_PART)
        spare_disk = min(config.SPARE_DISK_BYTES, space.disk_bytes // config.SPARE_DISK_PART)
        share = config.SPACE_REGAINED_SHARE if self._lacks_space else 1.0
        self._lacks_space = (
            space.used_bytes > share * self.quota_bytes
            or share * space.available_bytes < spare_room
            or share * space.free_bytes < spare_disk
        )

    def check_after_s(self, space: Space) -> float:
        """Return when to look again: before a fast disk could take half of what is left."""
        available_bytes = min(space.free_bytes, space.available_bytes)
        soon_s = config.SPACE_CHECK_S * available_bytes / (2 * config.SPARE_ROOM_BYTES)
        return min(config.SPACE_CHECK_S, max(soon_s, config.SPACE_CHECK_MIN_S))

    def order(self, *, raised: bool) -> None:
        """Do as an operator wishes. After an order to clear it, the next `judge` raises the alarm again only
        if a bound is still exceeded."""
        self._is_ordered = raised
        if not raised:
            self._lacks_space = False
