"""The store's limits and tuning constants."""

from dataclasses import dataclass
from typing import Final

from raftd.shared.budgets import scaled

MAP_SIZE_BYTES: Final = 1 << 40
"""The address space of a database, reserved once and never resized. It costs neither memory nor disk, and is
far above any quota, so the quota is reached before the map is full."""

MIN_MAP_BYTES: Final = 1 << 30
"""In a process with little address space the map shrinks, but not below this."""

LOG_MAP_PARTS: Final = 4
DATA_MAP_PARTS: Final = 2
"""When a database is opened, this many maps of its size must fit. The log is opened first and leaves space
for the larger tables, which in turn leave space for a received snapshot."""

MAP_USED_SHARE: Final = 7 / 8
"""The share of a reduced map that the data may fill. Above it the member reports that it is out of space,
before any write fails."""

PREALLOCATE_BYTES: Final = 1 << 20
"""The journal file grows in steps of this size until it has its full length: about 10 ms on a slow disk."""

JOURNAL_BYTES: Final = 4 << 20
"""When the journal reaches this size, or earlier, the log's LMDB transaction is committed and the journal is
reset."""

MAX_JOURNAL_BYTES: Final = 8 << 20
"""When the journal reaches this size, the write itself waits for the LMDB commit. The core keeps more of the
log in memory than this, so it never asks the database for entries that are only in the journal."""

UNJOURNALED_BYTES: Final = 256 << 10
"""A write of at least this many bytes of entries skips the journal, and is committed to LMDB at once. That
takes a second sync, but with the journal the disk would write all these bytes twice."""

MIN_STEP_BYTES: Final = 512 << 10
STEP_ROWS: Final = 2048
"""A commit of the log, or a flush, is due after one to two times `MIN_STEP_BYTES`; a flush is also due after
`STEP_ROWS` rows (`raftd.store.files.pacing`)."""

SHARED_PAGE_BYTES: Final = 4096
SHARING_S: Final = 0.5
"""If rows are smaller than a page on average, their flush waits for `SHARING_S`, so that more rows share each
page."""

COMMIT_TARGET_S: Final = 0.1
FIRST_FLUSH_BYTES: Final = 4 << 20
"""A flush should take the disk no longer than `COMMIT_TARGET_S`, a third of the default election timeout.
Until a flush has been timed, the disk is assumed to write `FIRST_FLUSH_BYTES` in that time."""

JOURNAL_COMMIT_DELAY_S: Final = 5.0
"""The log's LMDB transaction is committed after this time at the latest; on a full disk, the commit is
retried at this interval. Until that commit, or the next start, a corrupt last record could be mistaken for a
torn write."""

MAX_READERS: Final = 1024
"""The number of concurrent read transactions that LMDB must allow. A busy node has more worker threads than
LMDB's default of 126."""

MAX_SPARE_READ_TRANSACTIONS: Final = 64
"""Finished read transactions that are kept for reuse, which makes starting one cheap."""

MAX_TABLES: Final = 32


MAX_JOBS_PER_BATCH: Final = 1024
"""The maximum number of jobs in one group commit of the log."""

FLUSH_DELAY_MS: Final = 10000
"""How long applied entries may stay unflushed. A longer delay lets more puts share the pages of one flush,
but a restart has more to apply again."""

FULL_DISK_RETRY_S: Final = 1.0
"""How often a flush that found no space is tried again, until the memtables are full."""

FLUSH_MIN_DELAY_FRACTION: Final = 0.6
"""The flush delay is drawn at random between this fraction and the full delay. A flush writes many pages and
so delays the log's syncs. All members have the same load, but must not flush at the same time: writes proceed
only as long as a majority is not flushing."""

FLUSH_YIELD_S: Final = 0.5
"""A flush that nobody waits for yields to the event loop for this long. After that it competes for the GIL,
so that a busy loop cannot starve it."""

MAX_UNFLUSHED_BYTES: Final = scaled(32 << 20)
MAX_UNFLUSHED_ROWS: Final = scaled(262_144)
"""Limits on applied but unflushed data: bytes of entries, and rows. While that much is being flushed, as much
again may accumulate."""
UNFLUSHED_DISK_DIVISOR: Final = 64
MIN_UNFLUSHED_BYTES: Final = 4 << 20
"""On a small disk the byte limit is the disk size divided by the divisor, but at least the minimum, because
the log must retain unflushed entries."""


@dataclass(frozen=True, slots=True)
class BufferLimits:
    """The limits of the change buffer. Tests make them small."""

    table_rows_min: int = 32_768
    """A table with fewer rows is written in place, because its changes share its few pages anyway."""
    rows_max: int = max(scaled(65_536), 32_768)
    """The most rows that are buffered for one table: about 12 MB with typical keys."""
    table_divisor: int = 8
    """The buffered rows are also limited to the table's rows divided by this, so that buffered deletions hold
    back little space."""
    scattered_distance: int = 2
    """Changes are scattered only if they are more than this many rows apart."""
    merged_pages: float = 64.0
    """The number of pages that a flush merges into while the buffer is nearly empty. A gp3 volume writes them
    in 20 ms."""
    speedup_max: int = 16
    """`merged_pages` is doubled whenever the room left in the buffer halves, up to this factor."""
    changes_per_row_max: int = 10
    """The buffer's records are rewritten if they hold more than this many changes for each buffered row. With
    random keys, the sweeps alone keep the ratio at about 8."""


BUFFER_LIMITS: Final = BufferLimits()
MERGE_INTERVAL_S: Final = 0.2
"""While the change buffer has rows, a flush begins this often."""
MERGE_IDLE_S: Final = 1.0
"""After this long without an entry, the flushes that merge the change buffer follow each other without a
pause."""
ROWS_PER_BUCKET: Final = 32
"""The size of a bucket of `BufferedRows`. Buffering a row copies its whole bucket."""

MAX_IMMUTABLE_MEMTABLES: Final = 64
"""Each view for a worker freezes the memtables. A flush begins when this many are frozen, because a lookup
may have to search them all."""

MAX_TOMBSTONES_SKIPPED: Final = 100_000
"""Once scans have stepped over this many deleted rows, a flush that removes them costs less than going on.
The head of a queue collects such rows."""

BACKGROUND_FLUSH_ROWS: Final = 49_152
"""Background work is flushed after this many changed rows."""

ROWS_PER_LOOKUP: Final = 8
BYTES_PER_ROW: Final = 1024
SORTED_KEYS_PER_ROW: Final = 4
"""The budget of an attempt is counted in rows, of about a microsecond each. A separate lookup costs
`ROWS_PER_LOOKUP` rows. Every `BYTES_PER_ROW` bytes of a value cost one more row, and so does sorting
`SORTED_KEYS_PER_ROW` keys."""

ROWS_PER_CACHE_CHECK: Final = 512
"""An attempt checks for page faults after this many rows of work. That is 64 lookups, and so at most about 64
reads from disk."""

LARGE_ROWS_AT_ONCE: Final = 16
"""Rows that may be large are read this many at a time, so that a budget is exceeded by 24 MiB at most."""

ROWS_PER_BATCH: Final = 128
"""The rows of a scan whose current values are looked up together."""

INDEXED_AT_ONCE: Final = 512
"""The keys that are added to the index of the unflushed rows in one step: about a millisecond."""

SORTED_RUN_KEYS_MIN: Final = 2048
"""If this many keys are waiting to be added to the index of the unflushed rows, they are only sorted, and are
added when their range is read."""

ROWS_PER_PART: Final = 32_768
"""An entry that changes more rows than this freezes them in parts while it is applied."""

SORT_CHUNK_KEYS: Final = 4096
"""Sorting this many keys holds the GIL for about 2 ms."""

MAX_CACHED_RECORDS: Final = scaled(65_536)
MAX_CACHED_RECORD_BYTES: Final = 128
"""The size of the row cache, per table, which avoids decoding frequently used rows again."""

ROWS_PER_CALL: Final = 64
"""The number of rows that are encoded and passed to LMDB in one call. A request may have to wait for such a
call, which takes about 0.1 ms."""

MAX_ROWS_PER_BLOCK: Final = 512
"""The maximum size of a block in a counted table. Counting a range walks up to this many rows at each end:
about 0.05 ms."""

MAX_CACHED_BLOCKS: Final = scaled(128)
"""Decoded blocks cached for ranges: about 10 MB with typical keys, 50 MB with the longest."""

FIRST_DECODE_ROWS: Final = 128
"""The size of a scan's first batch in a counted table, whose rows are small. In other tables it is one
row."""
MAX_DECODE_ROWS: Final = 256
MAX_DECODE_BYTES: Final = 1 << 20
"""A scan decodes growing batches, up to these limits: batching cuts the cost to a third, but the caller may
need only the first rows. If rows suddenly get larger, one batch may exceed the byte limit."""

KEPT_ENTRIES: Final = 10_000
"""The default number of flushed entries that the log retains. A follower that is no further behind catches up
from the log; any other needs a snapshot."""

MAX_LOG_BYTES: Final = 256 << 20
"""If the log is larger than this, it retains fewer entries."""
LOG_DISK_DIVISOR: Final = 16
"""On a small disk, the log's size limit is the disk size divided by this."""

TRIM_BATCH_ENTRIES: Final = 64
"""The number of entries that are trimmed at once. That takes the log thread about 0.2 ms, between two
writes."""


CRC_CHUNK_BYTES: Final = 1 << 20
"""The chunk size for computing the CRC of a file."""

MAX_ENTRIES_PER_LOAD: Final = 4096

ENTRY_OVERHEAD_BYTES: Final = 32
"""What `Store.load_entries` charges for an entry in addition to its payload."""

MAX_PROBLEMS: Final = 100
"""The maximum number of corrupt records that one scrub reports."""

DATABASES_PER_MEMORY: Final = 4
"""A database larger than the process's memory limit divided by this is not read into the page cache ahead of
its use. Three members may share a machine."""
