"""Processes very large numbers of objects without starving the other threads.

The interpreter hands over the GIL only between bytecodes, so never within compiled code or a built-in such as
`sorted`. Sorting a million rows that way takes seconds, and freeing them takes a tenth of a second. This
module is not compiled.

A large sort merges its runs in Python, and so takes longer overall.
"""

import gc
import heapq
import pickle
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final

RUN_ITEMS: Final = 8192
"""The items that are sorted in one call, which takes about 5 ms."""
BLOCK_ITEMS: Final = 16
"""The items that are serialized in one call. Each may have a value of megabytes."""
_NEVER: Final = 2**31 - 1


def yield_gil() -> None:
    """Let a thread that is waiting for the GIL have it. Entering an interpreted function is enough."""


def in_batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists. Other threads can run before each."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def merge_sorted[T](items: Iterable[T], key: Callable[[T], Any], *, reverse: bool = False) -> Iterator[T]:
    """Yield the items, or copies of them, in the order of `sorted`."""
    runs = [_stored(sorted(batch, key=key, reverse=reverse)) for batch in in_batches(items, RUN_ITEMS)]
    yield from heapq.merge(*runs, key=key, reverse=reverse)


def backwards[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, or copies of them, from the last to the first."""
    for run in reversed([_stored(batch[::-1]) for batch in in_batches(items, RUN_ITEMS)]):
        yield from run


def _stored[T](run: list[T]) -> Iterator[T]:
    """Return an iterator over a run, which is serialized meanwhile unless it is a short last one.

    As objects, a million rows would stall every full garbage collection. Their memory would also return to
    the kernel all at once, because a merge frees them in random order.
    """
    if len(run) < RUN_ITEMS:
        return iter(run)
    return _loaded(deque(map(pickle.dumps, in_batches(run, BLOCK_ITEMS))))


def _loaded(blocks: deque[bytes]) -> Iterator[Any]:
    while blocks:
        yield from pickle.loads(blocks.popleft())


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
