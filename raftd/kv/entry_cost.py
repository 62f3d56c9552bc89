"""Which entries can share a batch, and which take long to apply even if they touch few rows. A transaction
can bound the rows itself."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import Kind, Payload
from raftd.kv.schema.payload_codec import decode_payload
from raftd.shared.budgets import SMALL_BYTES

_SLOW_KINDS: Final = frozenset({Kind.AUTH, Kind.RENEW_TOKENS})
"""Commands that take milliseconds as a rule."""
_COMPACTING: Final = (int(Kind.COMPACT), int(Kind.COMPACT_STEP))
COMPACTION_STEPS_MAX: Final = 2
"""An entry with more steps is slow. The leader spreads them, so they meet only when entries are far apart."""
_TXN: Final = int(Kind.TXN)
PARSED_BYTES_MAX: Final = SMALL_BYTES
"""Transactions of this size may have two thousand operations, which take 10 µs each to parse and check."""
BATCH_KEYS_MAX: Final = 64
BATCH_BYTES_MAX: Final = SMALL_BYTES
"""Beyond these sizes, the fixed cost of applying hardly counts."""


class EntryCost(NamedTuple):
    is_slow: bool
    compaction_steps: int
    """The command that begins a compaction takes its first step."""


def leading_batch(entries: Iterable[Entry]) -> tuple[list[Entry], list[Payload]]:
    """Return the entries to apply next, and their payloads if they have commands: the first entry, or as many
    with only write sets as fit into one batch. Raises NewerFormat."""
    batch: list[Entry] = []
    payloads: list[Payload] = []
    keys = size_bytes = 0
    for entry in entries:
        size_bytes += len(entry.payload)
        if entry.kind is not EntryKind.COMMANDS or (batch and size_bytes > BATCH_BYTES_MAX):
            return batch or [entry], payloads
        payload = decode_payload(entry.payload)
        keys += sum([len(write_set.keys) for write_set in payload.write_sets])
        if payload.groups or keys > BATCH_KEYS_MAX:
            return batch or [entry], payloads or [payload]
        batch.append(entry)
        payloads.append(payload)
    return batch, payloads


def cost_of(payload: Payload) -> EntryCost:
    is_slow, parsed_bytes, steps = False, 0, 0
    for group in payload.groups:
        is_slow |= not _SLOW_KINDS.isdisjoint(group.kinds)
        steps += sum(map(group.kinds.count, _COMPACTING))
        commands = zip(group.kinds, group.requests, strict=True)
        parsed_bytes += sum([len(request) for kind, request in commands if kind == _TXN])
    return EntryCost(is_slow or parsed_bytes > PARSED_BYTES_MAX or steps > COMPACTION_STEPS_MAX, steps)
