"""Processes very large numbers of objects without starving the other threads.

The interpreter hands over the GIL only between bytecodes, so never within compiled code or a built-in such as
`sorted`. Sorting a million rows in one call holds the GIL for seconds, and freeing them holds it for a tenth
of a second. That is why this module is not compiled.

The price is that a large sort takes longer overall, because its runs are merged in Python.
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
"""The number of items that are sorted in one call, which takes about 5 ms."""
BLOCK_ITEMS: Final = 16
"""The number of items that are serialized in one call. It is small because an item may be megabytes large."""
_NEVER: Final = 2**31 - 1


def yield_gil() -> None:
    """Let a thread that is waiting for the GIL have it. Entering an interpreted function is enough."""


def in_batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists of up to `size`. Other threads can run between the lists."""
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
    """Return an iterator over a run. The run is kept in serialized form until it is read, except for a short
    final run.

    If a million rows were kept as objects, they would slow down every full garbage collection. And because a
    merge frees rows in random order, their memory would be returned to the kernel all at once.
    """
    if len(run) < RUN_ITEMS:
        return iter(run)
    return _loaded(deque(map(pickle.dumps, in_batches(run, BLOCK_ITEMS))))


def _loaded(blocks: deque[bytes]) -> Iterator[Any]:
    while blocks:
        yield from pickle.loads(blocks.popleft())


class _NoFullCollections:
    """A context manager that suspends full garbage collections, for code that holds very many objects for a
    while. That many objects would trigger full collections, each of which stops all threads for 0.2 s per
    million objects. Several `with` blocks may be active at once."""

    def __init__(self) -> None:
        # Reentrant, because a collection may close a generator that is inside such a block.
        self._lock = threading.RLock()
        self._blocks = 0
        self._thresholds = gc.get_threshold()

    def __enter__(self) -> None:
        with self._lock:
            self._blocks += 1
            if self._blocks == 1:
                self._thresholds = young, _, _ = gc.get_threshold()
                # Suspend the middle generation too, because each of its collections would count towards a
                # full collection after the block.
                gc.set_threshold(young, _NEVER, _NEVER)

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._blocks -= 1
            if not self._blocks:
                gc.set_threshold(*self._thresholds)


no_full_collections: Final = _NoFullCollections()
