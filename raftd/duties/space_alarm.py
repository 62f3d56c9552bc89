"""etcd's NOSPACE alarm: decides whether this member is out of space."""

import math
from typing import Final

from raftd import config
from raftd.shared.limits import MIB
from raftd.store import Space
from raftd.store.limits import MAX_JOURNAL_BYTES

SPARE_DISK_BYTES: Final = 128 * MIB
"""The file system itself must have this much free space. The log cannot use the tables' free pages, and a
large value does not fit into scattered pages."""
SPARE_DISK_DIVISOR: Final = 16
"""On a small disk, the required free space is the disk's size divided by this."""
SPACE_REGAINED_SHARE: Final = 0.9
"""NOSPACE is cleared when the member is back below this share of its limits."""
SPACE_CHECK_S: Final = 1.5
"""How often a member checks its space and reports to the leader. In this time, a fast disk fills less than
RESERVED_BYTES. When space is low, it checks more often."""
SPACE_CHECK_MIN_S: Final = 0.05
COMPACT_AT_SHARE: Final = 0.8
"""Unless a retention is configured, history is compacted when the data reaches this share of the quota, or of
the space that is left for a copy of the data."""
COMPACT_GROWTH_SHARE: Final = 0.1
"""History is compacted again only after the data has grown by this share, or by less when close to
NOSPACE."""
WRITE_STALL_S: Final = 4.0
"""How long writes wait for a compaction to make room, before NOSPACE is raised. It is shorter than a write's
timeout."""
QUOTA_ALARM_MIN_S: Final = 5.0
"""An alarm for the quota lasts at least this long, unless an operator clears it, so that it does not flap."""
AMPLE_SPACE_BYTES: Final = 2 * config.RESERVED_BYTES
"""With less free space than this, a member checks its space more often."""


class SpaceAlarm:
    """One member's NOSPACE alarm. It is raised when the quota is exceeded, or when the disk is nearly full
    and the cluster cannot do without this member. It is cleared with hysteresis. An alarm raised by an
    operator can only be cleared by an operator.

    If compaction may make room, the member first *reclaims* for a few seconds: writes are stalled, and the
    alarm is raised only if space is still lacking then.
    """

    def __init__(self, quota_bytes: int) -> None:
        self.quota_bytes = quota_bytes
        self.used_bytes = 0
        """The size of the data at the last `update`."""
        self.capacity_bytes = quota_bytes
        """The size that the data could reach within both the quota and the disk, as of the last `update`."""
        self.wanted_bytes = 0
        """The size of the writes that wait for room within the quota."""
        self.is_reclaiming = False
        self.is_disk_full = False
        """True if less than the reserve is left on the disk."""
        self.is_on_reserve = False
        """True if the cluster needs this member, and its disk has no room to take over the journal's
        contents."""
        self._tolerated_bytes = 0
        """The size of the data when an operator cleared the alarm. The alarm is raised again only if the data
        grows beyond it."""
        self._stays_raised_until = -math.inf
        """An alarm for the quota is not cleared before this time (see QUOTA_ALARM_MIN_S)."""
        self._stays_raised = False
        self._lacking_since = 0.0
        """The time of the update that first found space lacking."""
        self._is_raised_manually = False
        self._lacks_space = False

    @property
    def is_raised(self) -> bool:
        return (
            self._is_raised_manually or self._stays_raised or (self._lacks_space and not self.is_reclaiming)
        )

    def update(
        self, space: Space, now: float = 0.0, *, can_compact: bool = False, is_dispensable: bool = False
    ) -> None:
        """Update the alarm from the disk usage at the time `now`. `can_compact` means that a compaction is
        running or would start by itself, and `is_dispensable` that a healthy majority exists without this
        member."""
        was_raised = self._lacks_space and not self.is_reclaiming
        if not self._lacks_space:
            self._lacking_since = now
        share = SPACE_REGAINED_SHARE if self._lacks_space else 1.0
        self.used_bytes = space.used_bytes
        self.capacity_bytes = max(1, space.used_bytes + self.headroom_bytes(space))
        is_over_quota = space.used_bytes > max(share * self.quota_bytes, self._tolerated_bytes)
        self._tolerated_bytes = 0 if is_over_quota else min(self._tolerated_bytes, space.used_bytes)
        share = SPACE_REGAINED_SHARE if self.is_disk_full else 1.0
        has_reserve = share * space.available_bytes >= _reserved_bytes(space)
        self.is_disk_full = not has_reserve or share * space.free_bytes < _spare_disk_bytes(space)
        self._lacks_space = is_over_quota or (self.is_disk_full and not is_dispensable)
        self.is_on_reserve = is_exhausted(space) and not is_dispensable
        may_help = can_compact and not was_raised and space.free_bytes >= _spare_disk_bytes(space)
        self.is_reclaiming = self._lacks_space and may_help and now < self._lacking_since + WRITE_STALL_S
        if is_over_quota and not (was_raised or self.is_reclaiming):
            self._stays_raised_until = now + QUOTA_ALARM_MIN_S
        self._stays_raised = now < self._stays_raised_until

    def write_refused(self, space: Space, now: float) -> None:
        """Raise the alarm because a write did not fit into the quota, unless there is still ample room for
        smaller writes."""
        if space.used_bytes > SPACE_REGAINED_SHARE * self.quota_bytes:
            self._lacks_space, self.is_reclaiming = True, False
            self._tolerated_bytes, self._stays_raised_until = 0, now + QUOTA_ALARM_MIN_S

    def headroom_bytes(self, space: Space) -> int:
        """Return how much the data can grow before the alarm is raised; negative if it is already too
        large."""
        return min(self.quota_bytes - space.used_bytes, space.available_bytes - _reserved_bytes(space))

    def is_nearly_full(self, space: Space) -> bool:
        """True if a compaction that is running should not yield to writes."""
        used_bytes = space.used_bytes + self.wanted_bytes
        return self._lacks_space or used_bytes > COMPACT_AT_SHARE * (
            space.used_bytes + self.headroom_bytes(space)
        )

    def needs_compaction(self, space: Space, least_bytes: int) -> bool:
        """True if history must be compacted, because the member will soon exceed its quota or lack room for a
        copy of its data. Without that room it could neither send a snapshot to a replaced member nor
        defragment.

        `least_bytes` is the lowest usage since the last compaction. The data must have grown since then.
        Otherwise live data close to the limit would cause one compaction after another, and leave no history
        at all.
        """
        if space.free_bytes < _spare_disk_bytes(space):
            return False  # freed pages do not return to the disk, so compacting would not help
        if not self._lacks_space and space.available_bytes + space.used_bytes < _reserved_bytes(space):
            # Even an empty database would not fit, so the other members would lose their history for nothing.
            return False
        if self.wanted_bytes and space.used_bytes + self.wanted_bytes > self.quota_bytes:
            return True
        is_short = (
            space.used_bytes > COMPACT_AT_SHARE * self.quota_bytes
            or space.used_bytes > COMPACT_AT_SHARE * (space.available_bytes - _reserved_bytes(space))
        )
        growth_bytes = min(COMPACT_GROWTH_SHARE * least_bytes, self.headroom_bytes(space) / 2)
        return self._lacks_space or (is_short and space.used_bytes - least_bytes >= growth_bytes)

    def check_after_s(self, space: Space) -> float:
        """Return the delay until the next check: less than a fast disk needs to fill half the remaining
        space."""
        available_bytes = min(space.free_bytes, space.available_bytes, self.quota_bytes - space.used_bytes)
        soon_s = SPACE_CHECK_S * available_bytes / AMPLE_SPACE_BYTES
        return min(SPACE_CHECK_S, max(soon_s, SPACE_CHECK_MIN_S))

    def set_manually(self, *, raised: bool) -> None:
        """Raise or clear the alarm for an operator. After it is cleared, the next `update` raises it again
        if the disk is still full, or if the data has grown beyond the quota."""
        self._is_raised_manually = raised
        if not raised:
            self._lacks_space = self.is_reclaiming = self._stays_raised = False
            self._tolerated_bytes, self._stays_raised_until = self.used_bytes, -math.inf


def is_exhausted(space: Space) -> bool:
    """True if the disk has no room to take over the journal's contents."""
    return space.free_bytes < min(MAX_JOURNAL_BYTES, _spare_disk_bytes(space) // 2)


def _reserved_bytes(space: Space) -> int:
    return min(config.RESERVED_BYTES, space.disk_bytes // config.RESERVED_DIVISOR)


def _spare_disk_bytes(space: Space) -> int:
    return min(SPARE_DISK_BYTES, space.disk_bytes // SPARE_DISK_DIVISOR)
