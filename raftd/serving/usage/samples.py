"""Estimates the load on each key prefix from samples of the requests, in bounded memory."""

import random
from typing import Final

from raftd.serving.usage.operations import first_keys, prefix_of

EXACT_SAMPLES: Final = 32
"""The first requests of a window are all sampled. After every this many samples, the average gap between
samples grows by one request."""
SAMPLES_MAX: Final = 4_096
"""Pairs of client and prefix in one window; the rarer half is dropped when there are more."""

Counts = dict[tuple[bytes, str], list[int]]
"""Calls, bytes and refusals, by prefix and client name."""


class PrefixSamples:
    """Samples with a random gap that grows during a window: light load is counted exactly, and the
    cost of heavy load grows only with its square root.

    For each request, the caller decrements `countdown`, and calls `add` if it is no longer positive.
    """

    def __init__(self) -> None:
        self.countdown = 1
        self.current: Counts = {}
        self.previous: Counts = {}
        self._gap = 1
        self._taken = 0
        self._random = random.Random(0)

    def add(self, client: str, operation: str, request: bytes, reply_bytes: int, is_refused: bool) -> None:
        """Record a sampled request, weighted by the number of requests since the last sample."""
        weight = self._gap
        self._taken += 1
        # With regular gaps, a periodic workload could always be sampled at the same point.
        self._gap = 1 + int(self._random.random() * (2 * (self._taken // EXACT_SAMPLES) + 1))
        self.countdown += self._gap
        keys = first_keys(operation, request)
        if keys is None:
            return
        if len(self.current) >= SAMPLES_MAX:
            by_calls = sorted(self.current.items(), key=lambda item: item[1])
            self.current = dict(by_calls[len(by_calls) // 2 :])
        counts = self.current.setdefault((prefix_of(keys.key), client), [0, 0, 0])
        counts[0] += weight
        counts[1] += weight * (len(request) + reply_bytes)
        counts[2] += weight if is_refused else 0

    def next_window(self) -> None:
        self.previous, self.current = self.current, {}
        self.countdown = self._gap = 1
        self._taken = 0
