"""Decides which entries can share a batch, and which take long to apply even if they touch few rows. The
number of rows is bounded separately, by `WriteTransaction.attempt`."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftd.core.messages import Entry
from raftd.kv.decoded_entry import DecodedEntry
from raftd.kv.schema.log_entry import Kind, Payload
from raftd.shared.budgets import SMALL_BYTES

_SLOW_KINDS: Final = frozenset({Kind.AUTH, Kind.RENEW_TOKENS})
"""Commands that usually take milliseconds."""
_COMPACTING: Final = (int(Kind.COMPACT), int(Kind.COMPACT_STEP))
COMPACTION_STEPS_MAX: Final = 2
"""An entry with more compaction steps than this is slow. The leader spreads the steps out, so several end up
in one entry only when entries are far apart."""
_TXN: Final = int(Kind.TXN)
PARSED_BYTES_MAX: Final = SMALL_BYTES
"""Transactions of this size may have two thousand operations, which take 10 µs each to parse and check."""
BATCH_KEYS_MAX: Final = 64
BATCH_BYTES_MAX: Final = SMALL_BYTES
"""The limits of a batch. Beyond these sizes batching gains little, because the fixed cost of applying hardly
counts."""


class EntryCost(NamedTuple):
    is_slow: bool
    compaction_steps: int
    """This includes the command that begins a compaction, which runs the first step."""


def leading_batch(entries: Iterable[Entry]) -> list[DecodedEntry]:
    """Return the entries to apply next. Consecutive entries that hold only write sets share a batch, up to
    its size limits; any other entry is applied alone. Raises NewerFormat."""
    batch: list[DecodedEntry] = []
    keys = size_bytes = 0
    for entry in entries:
        size_bytes += len(entry.payload)
        if batch and size_bytes > BATCH_BYTES_MAX:
            break
        decoded = DecodedEntry(entry)
        payload = decoded.payload
        if payload is not None:
            keys += sum([len(write_set.keys) for write_set in payload.write_sets])
        if payload is None or payload.groups or keys > BATCH_KEYS_MAX:
            return batch or [decoded]
        batch.append(decoded)
    return batch


def cost_of(payload: Payload) -> EntryCost:
    is_slow, parsed_bytes, steps = False, 0, 0
    for group in payload.groups:
        is_slow |= not _SLOW_KINDS.isdisjoint(group.kinds)
        steps += sum(map(group.kinds.count, _COMPACTING))
        commands = zip(group.kinds, group.requests, strict=True)
        parsed_bytes += sum([len(request) for kind, request in commands if kind == _TXN])
    return EntryCost(is_slow or parsed_bytes > PARSED_BYTES_MAX or steps > COMPACTION_STEPS_MAX, steps)
