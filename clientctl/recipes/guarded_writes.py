"""Writes many keys in transactions whose conditions, the *guards*, protect the changes of other writers.

`import`, `undelete` and the mirror each choose their own guards. This module deals with what they have in
common: guards that fail, and requests that exceed the server's limits. No guard is ever dropped, so
a value that only just fits into a plain put is refused.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.errors import Status

NO_ROOM_FOR_GUARD: Final = (
    "it is too large to be written together with the check that nobody else has changed the key; raise the "
    "cluster's --max-request-bytes"
)


async def write_in_batches[Item](
    items: Sequence[Item],
    try_write: Callable[[Sequence[Item]], Awaitable[Sequence[Item]]],
    *,
    attempts_max: int,
) -> list[Item]:
    """Write the items in order, in as few transactions as possible. Return the items that could not be
    written.

    `try_write` sends one transaction for a batch, and returns the items that remain to be written. These are
    split in half and tried again, so that a contended key does not hold up the others. The same happens if a
    batch exceeds the server's limits. A single item is given up after `attempts_max` attempts of its own.
    """
    if len(items) == 1:
        for _ in range(attempts_max):
            if not await try_write(items):
                return []
        return list(items)
    try:
        remaining = await try_write(items)
    except (NotDone, Status) as refusal:  # a proxy that executes the requests itself raises Status
        if not may_exceed_a_limit(refusal):
            raise
        remaining = items
    given_up: list[Item] = []
    for half in halves(remaining):
        given_up += await write_in_batches(half, try_write, attempts_max=attempts_max)
    return given_up


def may_exceed_a_limit(refusal: NotDone | Status) -> bool:
    """True if the server might accept a request with fewer keys."""
    is_full = errors.NO_SPACE.matches(refusal)
    return refusal.code in (errors.INVALID_ARGUMENT, errors.RESOURCE_EXHAUSTED) and not is_full


def halves[Item](items: Sequence[Item]) -> list[Sequence[Item]]:
    """Split the items in the middle, and leave out empty halves."""
    middle = len(items) // 2
    return [half for half in (items[:middle], items[middle:]) if half]
