"""Backup settings and limits."""

import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftd.shared.settings.units import parse_size

MAX_SIZE_VARIABLE: Final = "BACKUP_MAX_SIZE"
"""The environment variable for --max-size, which `deliver` writes into backup.env."""

DAY_S: Final = 24 * 3600

CHUNK_BYTES: Final = 1 << 20
COMPRESSION_LEVEL: Final = 1

SEGMENT_BYTES_MAX: Final = 16 << 20
"""The watch is not read while this many bytes of changes wait. A revision is never split."""
SEGMENT_SHARE: Final = 0.5
"""A segment is cut after this share of the interval. The rest is left for storing it."""
RESUME_SHARE: Final = 0.2
"""The share of the interval that the uploader waits before it looks for its timeline again."""
OBSERVATION_WAIT_S: Final = 1.0
"""How long a segment waits for a cluster that is slow to list its leases."""
STOP_WAIT_S: Final = 5.0
"""How long a stopping uploader tries to store its last changes."""
HEARTBEAT_S: Final = 60.0
"""An idle cluster gets an empty segment this often, as evidence that nothing has changed."""
POLLS_MAX: Final = 1024
"""How many observed revisions are remembered until the backup has reached them."""
LEASE_LOOKUPS_S: Final = 1.0
"""How long one poll asks for the TTLs of new leases."""
LEASE_LOOKUPS_IN_FLIGHT: Final = 16
LEASE_SEARCH_SEGMENTS: Final = 4
"""A restore gives up its search for a TTL after this many later segments in a row that lack the lease."""
UNKNOWN_TTL_S: Final = DAY_S
"""The least TTL of a restored lease whose own is not in the backup, unless that shows its end."""
ENDED_TTL_MIN_S: Final = 60
"""The least TTL of a restored lease that gets the time that it lived, or that only holds locks."""

AUDIT_INTERVALS: Final = 6
AUDIT_S_MAX: Final = 30.0
"""The uploader lists what a restore needs, and renews its mark, after this many intervals or seconds."""
LIVE_S: Final = 120.0
"""An uploader that has not renewed its mark for this long is dead."""
AGE_REPORT_S_MAX: Final = 5.0

CLOCK_STEP_S: Final = 2.0
"""A larger change of the time of day, against the monotonic clock, is a step."""
CLOCK_SETTLE_S: Final = 60.0
"""A step is ignored until it has lasted this long."""
CLOCK_SKEW_S: Final = 60.0
"""How much the times of a backup's objects may contradict their order before a restore distrusts them."""

SNAPSHOT_AFTER_BYTES: Final = 256 << 20
"""This many bytes of changes, or the size of the last snapshot if that is more, cause a new snapshot."""
EARLY_SNAPSHOT_BYTES_MIN: Final = 1 << 20
"""Takes the place of that number while the backup has outgrown its size limit."""
SNAPSHOT_REST_FACTOR: Final = 4
"""After a snapshot, none is taken for this many times as long as it took."""
HASH_TIMEOUT_S: Final = 600.0
SNAPSHOT_TIMEOUT_S: Final = 3600.0

DEFAULT_LIMIT_DIVISOR: Final = 2
"""A directory's default size limit is this part of the most space, own plus free, that it has had."""
FIRST_HEADROOM_DIVISOR: Final = 4
"""The first default limit lets an existing backup grow by at least this part of the free space."""
BYTES_PER_INODE_MAX: Final = 64 << 10
"""The highest default of mkfs.ext4. Some network file systems report far fewer inodes than they have."""
RESERVE_BYTES_MAX: Final = 1 << 30
RESERVE_DIVISOR: Final = 8
"""The uploader warns unless a restore would leave this much free, or this part of a smaller volume."""
FLOOR_BYTES_MAX: Final = 16 << 20
FLOOR_DIVISOR: Final = 128
"""It stores nothing in this last part of the volume."""
REPLAY_COPIES: Final = 3
"""A verification and a restore each have a temporary copy of the database. One more is for its growth."""
BLOCK_BYTES: Final = 4096
LISTED_PER_AUDIT: Final = 10_000
"""The number of objects that adds one audit interval to the pause between checks of the size limit."""
LIMIT_STEP_DIVISOR: Final = 16
"""The size limit is also applied whenever this part of it has been uploaded."""
RESTORE_ATTEMPTS: Final = 3
"""A restore starts over if the uploader has deleted objects meanwhile."""

PAUSE_MIN_S: Final = 0.1
PAUSE_MAX_S: Final = 5.0
MAINTENANCE_PAUSE_MAX_S: Final = 600.0
"""The longest pause before a failed snapshot or verification is repeated."""

S3_ATTEMPTS: Final = 4
S3_RETRY_S: Final = 60.0
"""A command that reads a backup tries each object or listing again for this long after a transient error."""
S3_CONNECT_TIMEOUT_S: Final = 5
S3_READ_TIMEOUT_S: Final = 30
S3_LIST_TIMEOUT_S: Final = 300
"""In a versioned bucket, S3 may scan a million delete markers for one page."""
S3_PAGE_OBJECTS: Final = 1000
S3_PARALLEL_READS: Final = 32
READ_AHEAD_BYTES_MAX: Final = 16 << 20
"""The most compressed bytes that are fetched before their turn."""


@dataclass(frozen=True, slots=True)
class Policy:
    """How often the uploader stores and verifies, and what it keeps."""

    interval_s: float = 5.0
    snapshot_interval_s: float = DAY_S / 4
    verify_interval_s: float = 3600.0
    keep_s: float = 3 * DAY_S
    keep_daily: int = 14
    keep_weekly: int = 8
    max_size_bytes: int | None = None
    """The size limit. If it is None, a directory has a default limit, and a bucket has none."""

    @property
    def retention_s(self) -> float:
        """How far back the oldest kept snapshot may be."""
        return max(self.keep_s, self.keep_daily * DAY_S, self.keep_weekly * 7 * DAY_S)

    @property
    def audit_interval_s(self) -> float:
        return min(AUDIT_S_MAX, AUDIT_INTERVALS * self.interval_s)


def parse_max_size(text: str) -> int:
    """Raises ValueError. It requires a unit, because a limit of 20 bytes would delete nearly everything."""
    with suppress(ValueError):
        if text.strip()[-1:].isalpha() and (size_bytes := parse_size(text)) > 0:
            return min(size_bytes, sys.maxsize)
    raise ValueError(f"{text!r} is not a positive size with a unit, such as 500MB or 20GiB")
