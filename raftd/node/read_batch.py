"""Reads that a thread executes together."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar

from raftd import config
from raftd.kv.schema.key_encoding import KEYS
from raftd.node.read_queue import R, Read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.store import FATAL_STORE_ERRORS, AppliedView, CorruptRecord, ReadTransaction, WriteTransaction

T = TypeVar("T", ReadTransaction, WriteTransaction, AppliedView)

Run = Callable[[Read[Any], T], Serialized | list[bytes] | None]
"""Executes a read in a transaction."""

LARGE: Final = Status(*errors.REPLY_TOO_LARGE)
"""Stands for a reply that is yet to be made by `run_large`."""


@dataclass(slots=True)
class ReadBatch:
    """Its thread writes `outcomes` (fewer than there are reads, if the bound on bytes was reached) and then
    sets `ended`."""

    reads: Sequence[Read[Any]]
    outcomes: list[Serialized | list[bytes] | Exception | None] = field(default_factory=list)
    revision: int = 0
    """The one at which they were executed."""
    ended: bool = False
    damaged: CorruptRecord | None = None
    """A damaged record that one of the reads has met."""

    def execute(
        self,
        transaction: T,
        run: Run[T],
        revision: int,
        applied_index: float,
    ) -> None:
        """Execute the reads as far as there is room for their outcomes; None stands for that of a read whose
        state is not there yet, or that is to wait for a commit after all."""
        size_bytes = 0
        self.revision = revision
        for read in self.reads:
            if size_bytes > config.MAX_READ_BATCH_BYTES:
                break
            is_behind = revision < read.min_revision or applied_index < read.min_applied_index
            outcome = None if is_behind else self._outcome(partial(run, read, transaction), read)
            self.outcomes.append(outcome)
            size_bytes += _size_bytes(outcome)

    def _outcome(
        self, run: Callable[[], Serialized | list[bytes] | None], read: Read[Any]
    ) -> Serialized | list[bytes] | Exception | None:
        try:
            return run()
        except Status as refused:
            is_large = (refused.code, refused.text) == errors.REPLY_TOO_LARGE
            return LARGE if is_large and read.run_large is not None else refused
        except CorruptRecord as damaged:
            self.damaged = damaged
            return Status(*errors.WRONG_DATA)
        except FATAL_STORE_ERRORS:
            raise
        except Exception as error:
            # Without an answer its client would ask the next node, and end that one too.
            return error


def run_committed(read: Read[R], transaction: ReadTransaction) -> R:
    return read.run(transaction)


def run_small(read: Read[R], transaction: ReadTransaction) -> R | None:
    """Return None if it would take long."""
    if read.scan and transaction.count(KEYS) > config.KEYS_COUNTED_HERE:
        return None
    if not read.scan:
        return read.run(transaction)
    return None if read.run_early is None else read.run_early(transaction)


def run_applied(read: Read[R], view: AppliedView) -> R:
    assert read.run_applied is not None, read
    return read.run_applied(view)


def run_early(read: Read[R], transaction: WriteTransaction) -> R | None:
    assert read.run_early is not None, read
    return read.run_early(transaction)


def _size_bytes(outcome: Serialized | list[bytes] | Exception | None) -> int:
    match outcome:
        case bytes() | Chunks():
            return len(outcome)
        case list():
            return sum(map(len, outcome))
        case _:
            return 0
