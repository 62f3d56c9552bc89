"""Which entries take long to apply even if they touch few rows. A transaction can bound the rows itself."""

from typing import Final

from raftd.core.messages import Entry, EntryKind
from raftd.kv.schema.log_entry import Kind, decode_payload
from raftd.shared.budgets import SMALL_BYTES

_SLOW_KINDS: Final = frozenset({Kind.COMPACT, Kind.COMPACT_STEP, Kind.AUTH, Kind.RENEW_TOKENS})
"""Commands that take milliseconds as a rule."""
_TXN: Final = int(Kind.TXN)
PARSED_BYTES_MAX: Final = SMALL_BYTES
"""Transactions of this size may have two thousand operations, which take 10 µs each to parse and check."""


def is_slow_to_apply(entry: Entry) -> bool:
    """Raises NewerFormat."""
    if entry.kind is not EntryKind.COMMANDS:
        return False
    parsed_bytes = 0
    for group in decode_payload(entry.payload).groups:
        if not _SLOW_KINDS.isdisjoint(group.kinds):
            return True
        commands = zip(group.kinds, group.requests, strict=True)
        parsed_bytes += sum([len(request) for kind, request in commands if kind == _TXN])
    return parsed_bytes > PARSED_BYTES_MAX
