"""Sorts many rows on the flush's thread, without stalling the event loop as one call of `sorted` would."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from math import isqrt
from operator import itemgetter
from typing import Any, Final

from raftd.store.limits import SORT_CHUNK_KEYS
from raftd.store.tables.untracked import untracked

_key_of: Final[Callable[[tuple[bytes, Any]], bytes]] = itemgetter(0)


def in_order[T](rows: Iterable[tuple[bytes, T]]) -> Iterator[tuple[bytes, T]]:
    """Sort rows by key, in steps that hold the GIL only briefly. The keys must be distinct."""
    unsorted = iter(rows)
    parts = list(iter(lambda: untracked(sorted(islice(unsorted, SORT_CHUNK_KEYS), key=_key_of)), []))
    if all(part[-1][0] < following[0][0] for part, following in pairwise(parts)):
        return chain.from_iterable(parts)
    # A sample sort: between two split points, a part has at most `step` rows for each of its samples.
    step = isqrt(SORT_CHUNK_KEYS)
    sample = sorted(key for part in parts for key, _ in part[::step])
    cuts = []
    for part in parts:
        positions = [bisect_left(part, split_point, key=_key_of) for split_point in sample[step::step]]
        cuts.append(pairwise([0, *positions, len(part)]))
    return _merge_parts(parts, zip(*cuts, strict=True))


def _merge_parts[T](
    parts: Sequence[Sequence[tuple[bytes, T]]], cuts: Iterable[Sequence[tuple[int, int]]]
) -> Iterator[tuple[bytes, T]]:
    """Merge sorted parts, given each part's slice between every two adjacent split points."""
    for pieces in cuts:
        # Each piece is already sorted, which `sorted` exploits.
        yield from sorted(
            chain.from_iterable([part[low:high] for part, (low, high) in zip(parts, pieces, strict=True)]),
            key=_key_of,
        )
