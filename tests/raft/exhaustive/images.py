"""Canonical images of cores: two are in the same state if they answer every further call alike.

The image of a core is everything in it, as a value that can be compared. Fields are left out only for a
reason that stands here, so a field that is added to the core can split states, but never merge two that
differ.
"""

from collections import deque
from enum import Enum
from typing import Any

from raftd.core.leader import _Transfer
from raftd.core.messages import Envelope, HardState
from raftd.core.raft import Raft

CONSTANT = {"config", "node_id", "random", "_read"}
"""Equal in all states of one node."""
TOLD = {"ignored", "resignation", "_soft_state", "_is_flushed"}
"""Only told to others, or settled whenever a Ready has been taken."""
READS = {
    *("_forwarded_reads", "forwarded", "_verified_index", "confirmed_round", "has_waiting_clients"),
    *("reads", "log_reads", "snapshot_from"),
}
"""Left out if nobody reads. No log is trimmed."""
TWICE = {"_replica", "_voter_progress", "_send_delay", "_timeout_ticks"}
"""Stands elsewhere too, or follows from the settings."""
LEFT_OUT = CONSTANT | TOLD | TWICE

WAITS = {"deadline", "_lost_elections", "last_sync_ticks"}
"""How long a node that does not lead waits. A search lets any time pass before any step, so this matters only
to the age of a write in flight."""
SYNC = {"_sync_started_tick"}
"""Without a meaning unless a write is in flight."""
TICKS = {
    *("deadline", "last_contact", "last_progress_tick", "due_tick"),
    *("_next_heartbeat_tick", "_last_proposal_tick", "_sync_started_tick"),
    *("arrival_tick", "retry_tick", "expiry_tick"),
}
"""Moments, which count by their distance from now."""

_fields: dict[type, tuple[str, ...]] = {}


def image_of(core: Raft, oldest: int, *, has_reads: bool) -> object:
    """`oldest` is the age in ticks from which on all ages are alike."""
    replica = core._replica
    left_out = LEFT_OUT if replica._writes else LEFT_OUT | WAITS | SYNC
    left_out = left_out if has_reads else left_out | READS

    def image(value: Any) -> object:
        kind = type(value)
        if kind is int or kind is bool or value is None:
            return value
        if kind is HardState:
            # The core compares these by identity.
            return value, value is replica.hard_state
        if kind is Envelope:
            return value.to, type(value.message), value.message
        if isinstance(value, tuple | Enum | bytes | str):
            return value
        if isinstance(value, list | deque):
            return tuple(map(image, value))
        if isinstance(value, set | frozenset):
            return frozenset(value)
        if isinstance(value, dict):
            return tuple((key, image(value[key])) for key in sorted(value))
        return kind, tuple(
            min(max(getattr(value, name) - replica.now, -oldest), oldest)
            if name in TICKS
            else min(value._pre_votes_begun, 2)  # the core tells only its first attempt from the others
            if name == "_pre_votes_begun"
            else image(getattr(value, name))
            for name in _fields_of(value)
            if name not in left_out or kind is _Transfer  # a leader's time passes only with its rounds
        )

    return image(core)


def _fields_of(value: object) -> tuple[str, ...]:
    kind = type(value)
    if kind not in _fields:
        slots = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ())]
        _fields[kind] = tuple(sorted({*slots, *getattr(value, "__dict__", ())} - {"__dict__", "now"}))
    return _fields[kind]
