"""Acts on Raft's evidence that its safety has been violated, for example by a rolled-back disk."""

import structlog

from raftd.core.raft import Raft
from raftd.store import (
    Damaged,
    StoreRefused,
)
from raftd.store.errors import SplitOff

LOST_TEXT = (
    "this member has lost log entries that it had acknowledged: its data directory is an older copy, or the "
    "disk has lost writes"
)
OTHER_HISTORY_TEXT = (
    "the other members are missing committed entries that this one has: their data directories are older "
    "copies, or their disks have lost writes. Nothing has been deleted here. To continue with this member's "
    "data, stop the others and start it with --force-new-cluster; to continue with theirs, run clientctl "
    "member replace for this member"
)
CONTRADICTION_EVENT = (
    "a member is running twice or from an older copy, and writes may be lost: find it and stop it"
)


class Contradictions:
    """A *contradiction* is a message that proves that some member is faulty, but not which one."""

    def __init__(self, raft: Raft, log: structlog.stdlib.BoundLogger) -> None:
        self._raft = raft
        self._log = log
        self._logged_count = 0

    def heed(self) -> None:
        """Raise the error that stops this node if Raft has found that this node must not continue. Log any
        other new contradiction."""
        raft = self._raft
        if raft.has_split_off:
            raise SplitOff  # this node may have acknowledged writes that the others lack
        if raft.has_lost_entries:
            raise Damaged(LOST_TEXT)  # this node's vote could make the cluster lose those entries
        if raft.has_other_history:
            raise StoreRefused(OTHER_HISTORY_TEXT)  # this node may hold the only copy of the newest data
        while self._logged_count < len(raft.contradictions):
            evidence = raft.contradictions[self._logged_count]
            self._logged_count += 1
            self._log.error(CONTRADICTION_EVENT, evidence=evidence, term=raft.term)
