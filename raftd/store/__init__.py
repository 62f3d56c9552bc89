"""A member's storage: two LMDB databases, one for the Raft log and one for the state machine's tables.

`store`      the entry point: open, claim, bootstrap, recover, read.
`writer`     the log thread, with group commit.
`applier`    the apply thread and the flush thread.
`jobs`       what the node submits to these threads, and what they report back (with `reports`).
`snapshot`   copying the tables, and installing a copy.
`bulk_load`  writing to the tables before there is a `Writer`.
`verify`     the scrub; `salvage` reads what it can from a damaged directory.
`files/`     the data directory and its lock, LMDB's options, file sizes, disk errors and fencing.
`log/`       log entries, the journal in front of them, trimming.
`meta/`      identity, membership, term and vote, applied index, and their checksummed encoding.
`tables/`    memtables, transactions, row encoding, row counts, caches.

At startup, call `Store.open`, `claim`, `bootstrap` (only for a new directory) and `recover`, then create a
`Writer`.

There are three kinds of fatal error, each with a one-line message and its own exit status: `StoreRefused`
(wrong owner, wrong member, newer format, `Damaged`), `DiskFull` and `Fenced`.
"""

from raftd.store.errors import (
    CorruptRecord,
    Damaged,
    DirectoryReplaced,
    DiskFull,
    Fenced,
    Removed,
    StoreRefused,
)
from raftd.store.files.disk_usage import Space
from raftd.store.files.storage_errors import FATAL_STORE_ERRORS, is_fatal_store_error
from raftd.store.jobs import AppliedEntries, Flushed, Logged, WriteJob
from raftd.store.log.entries import Trimmed
from raftd.store.meta.membership import ClusterIdentity, Member, MemberRole, form_cluster
from raftd.store.meta.persistent_state import DirectoryIdentity
from raftd.store.store import Recovered, Store
from raftd.store.tables.transaction import AppliedView, ReadTransaction, WriteTransaction
from raftd.store.verify import Verification, verify
from raftd.store.writer import Writer

__all__ = [
    "FATAL_STORE_ERRORS",
    "AppliedEntries",
    "AppliedView",
    "ClusterIdentity",
    "CorruptRecord",
    "Damaged",
    "DirectoryIdentity",
    "DirectoryReplaced",
    "DiskFull",
    "Fenced",
    "Flushed",
    "Logged",
    "Member",
    "MemberRole",
    "ReadTransaction",
    "Recovered",
    "Removed",
    "Space",
    "Store",
    "StoreRefused",
    "Trimmed",
    "Verification",
    "WriteJob",
    "WriteTransaction",
    "Writer",
    "form_cluster",
    "is_fatal_store_error",
    "verify",
]
