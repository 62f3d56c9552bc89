"""Remembers when this node first saw each revision, to the second, so that `undelete` can say when keys were
deleted. The replicated state has no time of day, and this record is lost when the node stops."""

import time
from array import array
from bisect import bisect_left
from typing import Final

import trio

from raftd.node.node import Node
from raftd.serving.periods import next_period_at
from raftd.shared.limits import CAUGHT_UP_ENTRIES, INTERVAL_S

SAMPLES_MAX: Final = 2 * 24 * 3600
"""When there are this many samples, the older half is dropped. The remaining half covers at least a day."""
UNKNOWN: Final = 0


class RevisionTimes:
    """Periodic samples of the current revision, each with the time of day."""

    def __init__(self, node: Node) -> None:
        self._node = node
        # A sample's time applies to all revisions after the previous sample's revision, up to and including
        # its own.
        self._revisions = array("q")
        self._times_s = array("q")
        self._was_current = False
        """True if the node had a leader and was caught up at the previous sample."""

    async def run(self) -> None:
        """Take samples, until cancelled."""
        while True:
            self._sample()
            await trio.sleep_until(next_period_at(INTERVAL_S))

    def time_of(self, revision: int) -> int:
        """Return the seconds since 1970 at which the revision was made, or `UNKNOWN`."""
        self._sample()
        position = bisect_left(self._revisions, revision)
        return self._times_s[position] if position < len(self._times_s) else UNKNOWN

    def _sample(self) -> None:
        node = self._node
        behind = node.commit_index - node.tables.applied_index
        is_current = node.soft_state.leader is not None and behind < CAUGHT_UP_ENTRIES
        if not self._revisions or node.revision > self._revisions[-1]:
            if len(self._revisions) >= SAMPLES_MAX:
                del self._revisions[: SAMPLES_MAX // 2], self._times_s[: SAMPLES_MAX // 2]
                # The first sample now also covers all the revisions of the dropped ones.
                self._times_s[0] = UNKNOWN
            self._revisions.append(node.revision)
            # A node that is catching up sees revisions long after they were made.
            self._times_s.append(int(time.time()) if is_current and self._was_current else UNKNOWN)
        self._was_current = is_current
