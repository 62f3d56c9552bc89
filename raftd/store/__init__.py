"""A member's storage: two LMDB databases, one for the Raft log and one for the state machine's tables.

`store`      the entry point: open, claim, bootstrap, recover, read.
`writer`     the log thread, with group commit; `flusher` is the thread for the tables.
`applied_state`  the tables with all applied entries, and when they are flushed.
`jobs`       what the node submits to these threads, and what they report back (with `reports`).
`snapshot`   copying the tables, and installing a copy.
`bulk_load`  writing to the tables while there is no `Writer`.
`verify`     the scrub; `salvage` reads what it can from a damaged directory.
`files/`     the data directory and its lock, LMDB's options, file sizes, disk errors and fencing.
`log/`       log entries, the journal in front of them, trimming.
`meta/`      identity, membership, term and vote, applied index, and their checksummed encoding.
`tables/`    memtables, the change buffer, transactions, row encoding, row counts, caches.

At startup, call `Store.open`, `claim`, `bootstrap` (only for a new directory) and `recover`, then create an
`AppliedState` and a `Writer`.

There are three kinds of fatal error, each with a one-line message and its own exit status: `StoreRefused`
(wrong owner, wrong member, newer format, `Damaged`), `DiskFull` and `Fenced`.
"""

from raftd.store.applied_state import AppliedState
from raftd.store.errors import (
    CorruptRecord,
    Damaged,
    DirectoryReplaced,
    DiskFull,
    Fenced,
    NeedsWorker,
    OverBudget,
    Removed,
    StoreRefused,
)
from raftd.store.files.disk_usage import Space
from raftd.store.files.storage_errors import FATAL_STORE_ERRORS, is_fatal_store_error
from raftd.store.jobs import Flushed, FlushJob, Logged, WriteJob
from raftd.store.log.entries import Trimmed
from raftd.store.meta.membership import ClusterIdentity, Member, MemberRole, form_cluster
from raftd.store.meta.persistent_state import DirectoryIdentity
from raftd.store.store import Recovered, Store
from raftd.store.tables.applied_view import AppliedView
from raftd.store.tables.transaction import ReadTransaction
from raftd.store.tables.write_transaction import WriteTransaction
from raftd.store.verify import Verification, verify
from raftd.store.writer import Writer

__all__ = [
    "FATAL_STORE_ERRORS",
    "AppliedState",
    "AppliedView",
    "ClusterIdentity",
    "CorruptRecord",
    "Damaged",
    "DirectoryIdentity",
    "DirectoryReplaced",
    "DiskFull",
    "Fenced",
    "FlushJob",
    "Flushed",
    "Logged",
    "Member",
    "MemberRole",
    "NeedsWorker",
    "OverBudget",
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
