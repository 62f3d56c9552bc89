"""Write sets: the unconditional changes, and the replies, that result from evaluating commands.

The leader logs a write set instead of the commands (`raftd.kv.schema.log_entry`). Each node writes the
changes and stores the replies, without parsing a request or comparing anything.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftd.shared.session.messages import Written

ResultFields = tuple[int, int, int, str, bytes, int]
"""The fields of a `Result` as a plain tuple, because building a named tuple costs a tenth of a whole put."""
GroupResults = Sequence[ResultFields] | Written
"""The results of a group's commands, in order."""


class WriteSet(NamedTuple):
    """The changes and replies of one client's consecutive commands, stored by column. A column that holds
    only defaults is left empty, so plain puts need only three columns."""

    session: int
    first_outstanding: int
    """With `session`: as in `raftd.kv.schema.log_entry.Group`."""
    sequences: tuple[int, ...]
    keys: tuple[bytes, ...]
    values: tuple[bytes | None, ...]
    """None deletes the key, which is known to exist."""
    leases: tuple[int, ...] = ()
    """The lease of each key from now on; 0 for none. Empty if no key has one."""
    counts: tuple[int, ...] = ()
    """The number of changes that each command makes. A command's changes share one revision, and a command
    without changes creates no revision. Empty if each command makes one change."""
    replies: tuple[bytes, ...] = ()
    """The serialized etcd responses. An empty one stands for a reply with only a header."""
