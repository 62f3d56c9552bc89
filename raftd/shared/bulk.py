"""Work on very many objects that does not starve the other threads.

The interpreter hands over the GIL only between bytecodes, so never within compiled code or a built-in such as
`sorted`. Sorting a million rows that way takes seconds, and freeing them a tenth of one. This module is not
compiled.

A large sort merges its runs in Python, and so takes longer in all.
"""

import gc
import heapq
import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

_T = TypeVar("_T")
RUN_ITEMS: Final = 8192
"""The items that are sorted in one call, which takes about 5 ms."""
_NEVER: Final = 2**31 - 1


def give_way() -> None:
    """Let a thread that is waiting for the GIL have it. Entering an interpreted function is enough."""


def in_batches(items: Iterable[_T], size: int) -> Iterator[list[_T]]:
    """Yield the items in lists. Other threads can run before each."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def merge_sorted(items: Iterable[_T], key: Callable[[_T], Any], *, reverse: bool = False) -> Iterator[_T]:
    """Yield the items in the order of `sorted`."""
    remaining = iter(items)
    runs = [sorted(islice(remaining, RUN_ITEMS), key=key, reverse=reverse)]
    if len(runs[0]) < RUN_ITEMS:
        yield from runs[0]
        return
    with no_full_collections:
        try:
            runs += [sorted(batch, key=key, reverse=reverse) for batch in in_batches(remaining, RUN_ITEMS)]
            for batch in in_batches(heapq.merge(*map(_drained, runs), key=key, reverse=reverse), RUN_ITEMS):
                yield from batch
                _collect_young()
        finally:
            for run in runs:
                run.clear()


def backwards(items: Iterable[_T]) -> Iterator[_T]:
    """Yield the items from the last to the first."""
    with no_full_collections:
        batches = list(in_batches(items, RUN_ITEMS))
        try:
            while batches:
                yield from reversed(batches.pop())
                _collect_young()
        finally:
            for batch in batches:
                batch.clear()


def _collect_young() -> None:
    """Collect the youngest generation, while very many objects are being freed.

    Python starts a collection only when more objects have been created than freed. So all that the consumer
    keeps meanwhile, in a cache for example, would be left to one collection at the end: 0.1 s for a sorted
    range of a million keys.
    """
    gc.collect(0)


def _drained(items: list[_T]) -> Iterator[_T]:
    """Yield the items of a list while emptying it, so that they are freed one by one."""
    items.reverse()
    while items:
        yield items.pop()


class _NoFullCollections:
    """A context manager for code that holds very many objects for a while. Their number would trigger full
    garbage collections, each of which stops all threads for 0.2 s per million. Blocks may overlap."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a collection may close a generator that is in such a block
        self._blocks = 0
        self._thresholds = gc.get_threshold()

    def __enter__(self) -> None:
        with self._lock:
            self._blocks += 1
            if self._blocks == 1:
                self._thresholds = young, _, _ = gc.get_threshold()
                # Each collection of the middle generation would count towards a full one after the block.
                gc.set_threshold(young, _NEVER, _NEVER)

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._blocks -= 1
            if not self._blocks:
                gc.set_threshold(*self._thresholds)


no_full_collections: Final = _NoFullCollections()
