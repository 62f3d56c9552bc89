"""Work on very many objects that does not starve the other threads.

The interpreter hands over the GIL only between bytecodes, so never within compiled code or a built-in such as
`sorted`. Sorting a million rows that way takes seconds, and freeing them a tenth of one. This module is not
compiled.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

_T = TypeVar("_T")
RUN_ITEMS: Final = 8192
"""The items that are sorted in one call, which takes about 5 ms."""


def give_way() -> None:
    """Let a thread that is waiting for the GIL have it. Entering an interpreted function is enough."""


def in_batches(items: Iterable[_T], size: int) -> Iterator[list[_T]]:
    """Yield the items in lists. Other threads can run before each."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def merge_sorted(items: Iterable[_T], key: Callable[[_T], Any], *, reverse: bool = False) -> Iterator[_T]:
    """Yield the items in the order of `sorted`."""
    runs = [sorted(batch, key=key, reverse=reverse) for batch in in_batches(items, RUN_ITEMS)]
    try:
        yield from heapq.merge(*map(drained, runs), key=key, reverse=reverse)
    finally:
        for run in runs:
            run.clear()


def drained(items: list[_T], *, backwards: bool = False) -> Iterator[_T]:
    """Yield the items of a list while emptying it, so that they are freed one by one."""
    if not backwards:
        items.reverse()
    while items:
        yield items.pop()
