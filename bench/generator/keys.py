"""Key distributions: chooses the next key uniformly, zipfian or sequentially from a key space.

The generators draw keys from here, and `fill` writes the same keys before a run that reads.
"""

import math
import random
from collections.abc import Callable

from bench.generator.workload import Distribution

KEY_PREFIX = b"bench/key"

ZIPFIAN_EXPONENT = 0.99
"""YCSB's value. With 10,000 keys, the hottest one gets a tenth of all operations."""

_EXACT_TERMS = 10_000
_SCATTER = 0x9E3779B97F4A7C15  # odd, so that multiplying by it permutes the numbers below 2**64


def key_at(index: int, prefix: bytes = b"bench/") -> bytes:
    return b"%bkey%010d" % (prefix, index)


def chooser(
    distribution: Distribution, key_space: int, source: random.Random, *, first: int = 0, step: int = 1
) -> Callable[[], int]:
    """Return a function that returns the index of the next key, in [0, key_space).

    `first` and `step` divide a sequence among processes: each takes every `step`-th key from its `first` on.
    """
    if distribution == "uniform":
        return lambda: int(source.random() * key_space)
    if distribution == "zipfian":
        return _zipfian(key_space, source)
    position = first - step

    def next_in_order() -> int:
        nonlocal position
        position += step
        return position % key_space

    return next_in_order


def _zipfian(key_space: int, source: random.Random) -> Callable[[], int]:
    """Return a zipfian generator after Gray et al., "Quickly Generating Billion-Record Synthetic Databases"
    (1994), section 3.2, as in YCSB. The ranks are scrambled, so that hot keys are not adjacent."""
    theta = ZIPFIAN_EXPONENT
    zeta = _zeta(key_space, theta)
    alpha = 1 / (1 - theta)
    zeta_of_two = 1 + 0.5**theta
    eta = (1 - (2 / key_space) ** (1 - theta)) / (1 - zeta_of_two / zeta) if key_space > 2 else 0.0

    def draw() -> int:
        drawn = source.random()
        scaled = drawn * zeta
        if scaled < 1:
            rank = 0
        elif scaled < zeta_of_two or key_space <= 2:
            rank = min(1, key_space - 1)
        else:
            rank = min(int(key_space * (eta * drawn - eta + 1) ** alpha), key_space - 1)
        return scattered(rank, key_space)

    return draw


def scattered(rank: int, key_space: int) -> int:
    """Map a rank to a key index. Several ranks may share a key, as in YCSB's scrambled zipfian."""
    return ((rank * _SCATTER) & 0xFFFFFFFFFFFFFFFF) * key_space >> 64


def _zeta(terms: int, theta: float) -> float:
    """Return the sum of i**-theta for i up to `terms`, approximating the tail beyond `_EXACT_TERMS` by an
    integral."""
    exact = min(terms, _EXACT_TERMS)
    total = math.fsum(i**-theta for i in range(1, exact + 1))
    if terms > exact:
        total += ((terms + 0.5) ** (1 - theta) - (exact + 0.5) ** (1 - theta)) / (1 - theta)
    return total
