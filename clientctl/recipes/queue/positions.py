"""The position of a job: the end of its key, which also tells when the job became ready.

A queue has two lanes. Jobs that are ready at once are ordered by revision, so their order needs no clock.
Delayed jobs and the retries of small ones are ordered by due time, and sort after all the others. A worker
thus finds the next job at the front of one of the lanes.

    ready     00000000000000004711-3f5476a00c0ffee1     revision 4711; the time of the put; 7 random digits
    delayed   10000001700000060000-000001267c0ffee2     1 and the due time; revision 0x1267; 7 random digits

Moving a job to the other lane stores its value again, so a job above 256 bytes keeps its position while it
waits for a retry. A new worker reads the keys of all such jobs, and keeps them in memory.
"""

import secrets
from typing import Final

PATTERN: Final = rb"\d{20}-[0-9a-f]{16}"
DELAYED_START: Final = b"1"
"""No revision has 20 significant digits, so the lane of the delayed jobs begins here."""
DELAYED_END: Final = b"10001"
"""Due times have at most 15 digits, so all delayed positions begin with 10000, and sort before this."""
FAILED_DUE_MS: Final = 10**15 - 1
"""A job that has used up its attempts is delayed until this time, which never comes."""
_TIEBREAK_DIGITS: Final = 9
_RANDOM_DIGITS: Final = 7
"""The numbers of hexadecimal digits after the dash: first those that break ties, then the random ones."""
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
    """Return when a job was put or, if it is delayed, when it is due. For an old position with 16 random
    digits, the result is a random time."""
    order, _, suffix = position.partition(b"-")
    if position >= DELAYED_START:
        return int(order.removeprefix(DELAYED_START))
    return int(suffix[:_TIEBREAK_DIGITS], 16) * _TICK_MS


def _suffix(tiebreak: int) -> bytes:
    ordered = b"%0*x" % (_TIEBREAK_DIGITS, tiebreak % 16**_TIEBREAK_DIGITS)
    return b"-%b%0*x" % (ordered, _RANDOM_DIGITS, secrets.randbits(4 * _RANDOM_DIGITS))
