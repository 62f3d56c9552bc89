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
"""The uploader stops reading its watch while this many bytes of changes are waiting to be stored. A segment
can be larger, because a revision is never split."""
SEGMENT_SHARE: Final = 0.5
"""The uploader closes a segment after this fraction of `Policy.interval_s`. The rest of the interval is left
for storing the segment."""
RESUME_SHARE: Final = 0.2
"""After a recording has ended, the uploader waits for this fraction of `Policy.interval_s` before it looks
for its timeline again."""
OBSERVATION_WAIT_S: Final = 1.0
"""How long a segment waits for a cluster that is slow to list its leases."""
STOP_WAIT_S: Final = 5.0
"""How long a stopping uploader tries to store its last changes."""
HEARTBEAT_S: Final = 60.0
"""An idle cluster gets an empty segment this often, as evidence that nothing has changed."""
POLLS_MAX: Final = 1024
"""The uploader remembers the revision that each poll of the cluster has seen, until the backup has reached
that revision. This is the maximum number of remembered polls."""
LEASE_LOOKUPS_S: Final = 1.0
"""How much time one poll may spend on asking for the TTLs of new leases."""
LEASE_LOOKUPS_IN_FLIGHT: Final = 16
LEASE_SEARCH_SEGMENTS: Final = 4
"""A restore searches later segments for a lease's TTL, and gives up after this many consecutive segments
without the lease."""
UNKNOWN_TTL_S: Final = DAY_S
"""The minimum TTL of a restored lease if the backup shows neither its real TTL nor when it ended."""
ENDED_TTL_MIN_S: Final = 60
"""A restored lease whose real TTL is unknown gets its observed lifetime as its TTL, but at least this much.
If its lifetime is unknown too and it holds only locks, it gets exactly this TTL."""

AUDIT_INTERVALS: Final = 6
AUDIT_S_MAX: Final = 30.0
"""An *audit* checks that the storage still has the objects that a restore needs. The uploader audits, and
renews its mark, every `AUDIT_INTERVALS` times `Policy.interval_s`, but at least this often."""
LIVE_S: Final = 120.0
"""An uploader that has not renewed its mark for this long is considered dead."""
AGE_REPORT_S_MAX: Final = 5.0

CLOCK_STEP_S: Final = 2.0
"""If the wall clock moves by more than this relative to the monotonic clock, that counts as a *step*."""
CLOCK_SETTLE_S: Final = 60.0
"""A step is ignored until it has lasted this long."""
CLOCK_SKEW_S: Final = 60.0
"""A restore distrusts the timestamps of objects if they contradict the order of revisions by more than
this."""

SNAPSHOT_AFTER_BYTES: Final = 256 << 20
"""A new snapshot is taken after this many bytes of changes, or after as many as the last snapshot has,
whichever is more."""
EARLY_SNAPSHOT_BYTES_MIN: Final = 1 << 20
"""Replaces `SNAPSHOT_AFTER_BYTES` if a new snapshot is needed to keep the backup within its size limit."""
SNAPSHOT_REST_FACTOR: Final = 4
"""The pause after a snapshot, as a multiple of the time that the snapshot took."""
HASH_TIMEOUT_S: Final = 600.0
SNAPSHOT_TIMEOUT_S: Final = 3600.0

DEFAULT_LIMIT_DIVISOR: Final = 2
"""A directory's default size limit is the backup's size plus the free space, divided by this number. The
highest value so far applies."""
FIRST_HEADROOM_DIVISOR: Final = 4
"""The first default limit lets an existing backup grow by at least the free space divided by this number."""
BYTES_PER_INODE_MAX: Final = 64 << 10
"""Caps the measured bytes per inode, because some network file systems report far fewer inodes than they
have. The value is the highest default of mkfs.ext4."""
RESERVE_BYTES_MAX: Final = 1 << 30
RESERVE_DIVISOR: Final = 8
"""The *reserve* is the volume's size divided by this number, but at most `RESERVE_BYTES_MAX`. The uploader
warns if a restore would leave less free space than the reserve."""
FLOOR_BYTES_MAX: Final = 16 << 20
FLOOR_DIVISOR: Final = 128
"""The *floor* is the volume's size divided by this number, but at most `FLOOR_BYTES_MAX`. The uploader leaves
that much space free."""
REPLAY_COPIES: Final = 3
"""How many copies of the database the volume should have room for: one for a verification, one for a restore,
and one for the database's growth."""
BLOCK_BYTES: Final = 4096
LISTED_PER_AUDIT: Final = 10_000
"""Listing a large backup is slow, so the pause between checks of the size limit grows by one audit interval
for every this many objects."""
LIMIT_STEP_DIVISOR: Final = 16
"""The size limit is also applied whenever the uploads since the last time amount to the limit divided by this
number."""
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
"""This is long because, in a versioned bucket, S3 may scan a million delete markers for one page."""
S3_PAGE_OBJECTS: Final = 1000
S3_PARALLEL_READS: Final = 32
READ_AHEAD_BYTES_MAX: Final = 16 << 20
"""The maximum compressed size of the objects that are prefetched."""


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
    """Parse a size limit into bytes. Raises ValueError. A unit is required, because a limit of 20 bytes would
    delete nearly everything."""
    with suppress(ValueError):
        if text.strip()[-1:].isalpha() and (size_bytes := parse_size(text)) > 0:
            return min(size_bytes, sys.maxsize)
    raise ValueError(f"{text!r} is not a positive size with a unit, such as 500MB or 20GiB")
