"""The jobs that the node submits to the writer threads, and the reports that come back."""

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

from raftd.core.messages import Entry, HardState
from raftd.store.tables.immutable_memtable import TableChanges


@dataclass(slots=True)
class WriteJob:
    """The log writes of one turn. `entries` replace the log from their first index on."""

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()


@dataclass(slots=True, eq=False)
class FlushJob:
    """All changes of the tables since the previous flush, oldest first, up to the entry `applied_index`."""

    changes: Sequence[TableChanges]
    applied_index: int
    is_urgent: bool = False
    """True once somebody waits for this flush. Until then it yields to the event loop."""
    entry_bytes: int = 0
    """The size of the entries that have made these changes."""
    blocks_applying: threading.Event = field(default_factory=threading.Event)
    """Set once no further entry can be applied without this flush."""
    steps: int = 0
    """Counts the steps of the first attempt to write this flush, as a sign of progress."""


@dataclass(slots=True)
class Logged:
    """The term, vote and entries of this job and of all earlier ones are on disk."""

    job: WriteJob


@dataclass(frozen=True, slots=True)
class Flushed:
    """The tables are on disk, and visible to read transactions, up to this index."""

    applied_index: int


Report = Logged | Flushed | Exception
