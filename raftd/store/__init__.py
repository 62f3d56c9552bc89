"""Storage of one member in two LMDB environments: identity, term, vote and log; the state machine's tables.

A tour, in the order in which a start meets the modules:

`directory`    the files: owner, permissions, the lock against a second process.
`storage_errors` what follows from an error of the disk.
`fence`        the mark that a storage error leaves, and that stands until the next reboot.
`extent`       the length of a database file: room ahead, and a note for the next start.
`environment`  LMDB's options, full durability among them, and the tables.
`records`      the bytes: msgpack with a format version and a CRC; the log's CRCs form a chain.
`membership`   who the members are, and the entry at index 1.
`state`        the other records of `meta`: identity, term and vote, applied index with the tallies.
`checksum`        key count and additive hash per table, which notice what is missing.
`memtable`     what has been applied to a table and LMDB does not have yet.
`frozen`       the same on its way to LMDB.
`journal`      changes that are durable after one sync.
`journaled`    the log's database behind its journal.
`log`          appending, truncating, trimming, reading along the chain.
`trimming`     which entries may go.
`transaction`  the ordered maps that the state machine sees (`raftd.kv.schema.tables`).
`store`        all of it behind one object: open, claim, bootstrap, recover, read.
`jobs`         what is to be written, and what is reported.
`applier`      the threads behind the tables.
`writer`       the thread of the log, and group commit.
`offline`      changes before there is a writer.
`snapshot`     copies of the tables, and their way into another member.
`space`        how much the tables take, and how much is left.
`verify`       the scrub.
`salvage`      what damaged files still tell.

A start calls `Store.open`, `claim`, `bootstrap` (once in a directory's life), `recover`; then it makes a
`Writer`.
Two kinds of refusal, each one line of text with an exit status: `StoreRefused` (wrong owner, wrong member,
newer format, `Damaged`) and `Fenced`.
"""

from raftd.store.errors import CorruptRecord, Damaged, Fenced, StoreRefused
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
    "Fenced",
    "Flushed",
    "Logged",
    "Member",
    "MemberRole",
    "ReadTransaction",
    "Recovered",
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
