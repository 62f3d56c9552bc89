"""Small reads that run while the leader is asked for their read index.

The thread that applies entries has nothing to do meanwhile if the node is quiet. Beside 30 puts in a second,
a single client does 1.16 times as many gets as when that thread is woken afterwards.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import trio

from raftd.kv.schema.tables import Reader
from raftd.node.read_batch import LARGE, ReadBatch, run_early
from raftd.node.read_queue import Read
from raftd.shared.http2.chunks import Serialized
from raftd.store import CorruptRecord, WriteTransaction


class SpeculativeReads:
    """The reads of one round, from a state that has all entries up to `applied_index`, perhaps more."""

    def __init__(
        self,
        reads: Sequence[Read[Any]],
        applied_index: int,
        current_revision: Callable[[Reader], int],
        ended: Callable[[], None],
    ) -> None:
        """`ended` is called on the Trio thread if `is_there` was asked too early."""
        self.applied_index = applied_index
        self._batch = ReadBatch(reads)
        self._current_revision = current_revision
        self._ended = ended
        self._token = trio.lowlevel.current_trio_token()
        self._has_begun = self._is_awaited = self._is_dropped = False

    def execute(self, transaction: WriteTransaction) -> None:
        """Called on the thread that applies entries."""
        self._has_begun = True
        if self._is_dropped:
            return
        self._batch.execute(transaction, run_early, self._current_revision(transaction), math.inf)
        # Before the look at `_is_awaited`, which the Trio thread may be setting.
        self._batch.ended = True
        if self._is_awaited:
            with contextlib.suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._ended)

    def is_coming(self) -> bool:
        """True if the outcomes are there or will be soon. If not, because the thread has other work, the
        reads are dropped here, and may run elsewhere."""
        has_begun = self._has_begun
        self._is_dropped = not has_begun
        return has_begun

    def is_there(self) -> bool:
        """True if the outcomes are there."""
        self._is_awaited = True
        return self._batch.ended

    @property
    def damaged(self) -> CorruptRecord | None:
        """A damaged record that one of the reads has met."""
        return self._batch.damaged

    def outcomes(self) -> dict[Read[Any], Serialized | list[bytes] | Exception]:
        """Return the outcomes that can be given to the clients as they are."""
        pairs = zip(self._batch.reads, self._batch.outcomes, strict=False)
        return {read: outcome for read, outcome in pairs if outcome is not None and outcome is not LARGE}
