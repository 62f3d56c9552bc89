"""The position of a job: the end of its key, which also tells when the job became ready.

A queue has two lanes. Jobs that are ready at once are ordered by revision, so their order needs no clock.
Delayed jobs and retries are ordered by due time, and sort after all the others. A worker thus finds the next
job at the front of one of the lanes, however long they are.
"""

import secrets
from typing import Final

PATTERN: Final = rb"\d{20}-[0-9a-f]{16}"
DELAYED_START: Final = b"1"
"""No revision has 20 significant digits, so the lane of the delayed jobs begins here."""
DELAYED_END: Final = b"10001"
_TICK_MS: Final = 100
"""The resolution of the time in a ready job's position."""


def ready_position(revision: int, now_ms: int) -> bytes:
    """Return a position that sorts after those of all ready jobs that were put up to `revision`."""
    return first_position(revision) + _suffix(now_ms // _TICK_MS)


def delayed_position(revision: int, due_ms: int) -> bytes:
    """Return a position for a job that is due at a time since 1970. `revision` breaks ties."""
    return first_due_at(due_ms) + _suffix(revision)


def first_position(revision: int) -> bytes:
    """Return the lower bound of the positions that `ready_position` returns for `revision`."""
    return b"%020d" % revision


def first_due_at(due_ms: int) -> bytes:
    """Return the lower bound of the positions that `delayed_position` returns for `due_ms`."""
    return b"%b%019d" % (DELAYED_START, due_ms)


def ready_at_ms(position: bytes) -> int:
    """Return when a job was put or, if it is delayed, when it is due. For the jobs of earlier releases, that
    is a random time."""
    return int(position[1:20]) if position >= DELAYED_START else int(position[21:30], 16) * _TICK_MS


def _suffix(order: int) -> bytes:
    return b"-%09x%07x" % (order % 16**9, secrets.randbits(28))
