"""Every bound of the store, in one place."""

from typing import Final

MAP_SIZE_BYTES: Final = 1 << 40
"""Address space for the database, reserved once and never changed (hazard 65). It costs neither memory nor
disk; it lies far above any quota, so that the quota is met first."""

MIN_MAP_BYTES: Final = 1 << 30
"""Where a process has few addresses, the map is smaller, down to this."""

LOG_MAP_PARTS: Final = 4
DATA_MAP_PARTS: Final = 2
"""So many maps like its own must fit when a database is opened: the log comes before the data, which are
larger, and these leave room for a copy of another member's."""

MAP_USED_SHARE: Final = 7 / 8
"""Of a smaller map the data may take this part: above it the member lacks space, and no write fails."""

PREALLOCATE_BYTES: Final = 1 << 20
"""The journal's file grows by so much at a time, until it has its full length: some 10 ms on a slow disk."""

JOURNAL_BYTES: Final = 4 << 20
"""With so many bytes in the journal, the log's database is committed and the journal begins anew."""

MAX_JOURNAL_BYTES: Final = 8 << 20
"""With so many, a write itself waits for that. This is less than what the core keeps of the log in memory, so
that nobody asks the database for entries that it does not show yet."""

JOURNAL_COMMIT_DELAY_S: Final = 5.0
"""After so long, too, the database is committed. Until then, or until the next start, a damaged last record
could pass for one that was torn."""

MAX_READERS: Final = 1024
"""Read transactions at one time; LMDB's default of 126 is fewer than a busy node has worker threads (hazard
66)."""

MAX_SPARE_READ_TRANSACTIONS: Final = 64
"""Ended read transactions that are kept for the next reader, which makes beginning one cheap."""

MAX_TABLES: Final = 32

MAX_QUEUED_JOBS: Final = 65_536
"""The node bounds what it has outstanding far below this; reaching it is a programmer's mistake."""

MAX_JOBS_PER_BATCH: Final = 1024
"""Jobs of one group commit of the log, however many more are waiting."""

FLUSH_DELAY_MS: Final = 10000
"""Applied entries may lie uncommitted for so long if no read or watch asks for them. The longer, the more
puts share the pages that a commit writes, and the more a restart applies again."""

FLUSH_MIN_DELAY_FRACTION: Final = 0.6
"""The part of this delay after which a commit may come; when it does is left to chance. A commit writes many
pages, for which the log's syncs have to wait, and the members of a cluster, which have the same load, must
not do that at the same time: while a majority has no commit, writes go on."""

APPLY_PAUSE_MS: Final = 20
"""Entries for whose results nobody waits are gathered for so long before they are applied: many together cost
a third of what they cost one by one. This bounds what a new leader has to catch up."""

MAX_UNFLUSHED_BYTES: Final = 32 << 20
MAX_UNFLUSHED_ROWS: Final = 262_144
"""Bounds for applied entries that are not committed: bytes of entries, and rows of tables. While so much is
being committed, as much again may gather."""
UNFLUSHED_DISK_DIVISOR: Final = 64
MIN_UNFLUSHED_BYTES: Final = 4 << 20
"""On a small disk such a part of it, but no less than this, is the bound for bytes: the log has to keep those
entries."""

EARLY_WRITE_ROWS: Final = 8192
"""If somebody reads, so many changed rows of a table are given to LMDB without waiting for the commit,
because that reader will wait for it. Otherwise all rows are given together, which costs half as much: sorted
they lie closer, and rows that change again are written once."""

BACKGROUND_FLUSH_ROWS: Final = 3072
BACKGROUND_FLUSH_ROWS_WITHOUT_READERS: Final = 49_152
"""What entries have left to do later is committed whenever it has changed so many rows: some 10 ms, for which
a read may have to wait; or more if nobody reads, because commits cost other writes time."""

BACKGROUND_STEP_INTERVAL_S: Final = 0.05
"""So often a step is taken of what is left to do later, however many entries come meanwhile."""

ROWS_PER_PART: Final = 32_768
"""An entry that changes more rows hands them over in parts while it is being applied."""

SORT_CHUNK_KEYS: Final = 4096
"""Sorting so many takes some 2 ms, during which no other thread can run."""

MAX_UNSORTED_SCANS: Final = 4
"""So often all uncommitted rows are gone through for those between two keys; to sort them takes some five
times as long."""

MAX_CACHED_RECORDS: Final = 65_536
MAX_CACHED_RECORD_BYTES: Final = 128
"""The apply thread remembers so many rows of each table, so that a row which is often written is not read
again."""

ROWS_PER_CALL: Final = 256
"""Rows of a table that are encoded and handed to LMDB together: some 0.3 ms."""

MAX_ROWS_PER_BLOCK: Final = 512
"""Rows of a counted table that are counted together. To count a range, up to so many are walked at each of
its ends: some 0.05 ms."""

MAX_CACHED_BLOCKS: Final = 128
"""Decoded blocks that ranges share: some 10 MB with usual keys, 50 MB with the longest."""

MAX_CACHED_ROWS: Final = 32_768
"""Decoded rows that gets share: some 10 MB with usual keys, 25 MB with the longest."""

FIRST_DECODE_ROWS: Final = 128
"""Rows of a counted table, which are small, that a scan opens first. In other tables it begins with one."""
MAX_DECODE_ROWS: Final = 256
MAX_DECODE_BYTES: Final = 1 << 20
"""A scan opens ever more rows at a time, up to these bounds: together they cost a third of what they cost one
by one, but its caller may want only the first. Rows that suddenly are larger may exceed the second bound
once."""

MAX_INSERTED_IN_ORDER: Final = 256
"""A scan inserts so many new rows into its order one by one; for more, sorting anew is quicker."""

KEPT_ENTRIES: Final = 10_000
"""Entries that stay in the log although the tables have them on disk, unless the operator wants another
number: a follower that lacks no more than these is brought up to date by them, and any other by a
snapshot."""

MAX_LOG_BYTES: Final = 256 << 20
"""With more in the log, fewer entries stay."""

TRIM_BATCH_ENTRIES: Final = 64
"""Some 0.2 ms of the thread that writes the log, between two writes."""

READERS_CHECK_S: Final = 60.0
"""So often LMDB forgets readers whose process was killed: the pages that they saw could not be used again."""

CRC_CHUNK_BYTES: Final = 1 << 20
"""Bytes of a file whose CRC is computed in one call."""

MAX_ENTRIES_PER_LOAD: Final = 4096

ENTRY_OVERHEAD_BYTES: Final = 32
"""Cost of an entry beside its payload, for `Store.load_entries`."""

MAX_PROBLEMS: Final = 100
"""Corrupt records that one scrub names before it gives up."""

LOW_SPACE_BYTES: Final = 16 << 20
"""With less than this free, a fenced member also says how much is free."""

DATABASES_PER_MEMORY: Final = 4
"""A database that takes more than this part of the machine's memory may have to be read from the disk, which
nobody does on the Trio thread. Three members may share a machine."""
