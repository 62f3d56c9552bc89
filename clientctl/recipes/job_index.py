"""A client's copy of the front of a job queue, without values: which jobs are free, and which are due later.

It does no I/O and has no clock. It lags behind the cluster, which costs a failed claim now and then, but is
never unsafe: a claim succeeds only if the job is still as it is here.
"""

import random
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from clientctl.config import JOBS_KNOWN_MAX, JOBS_SPREAD_MAX
from clientctl.recipes.job_keys import Attempts, Claim, FreeJob, JobKeys
from raftd.shared.pb.kv_pb2 import Event, KeyValue

_NO_ATTEMPTS: Final = Attempts()


class JobIndex:
    """Has all claims and records, and the jobs whose positions are below `frontier`."""

    def __init__(self, keys: JobKeys, in_hand: set[bytes]) -> None:
        """`in_hand` has the positions that this client holds or is claiming. They are never free."""
        self.revision = 0
        """The claims, the records and the line are as they were at this revision."""
        self.frontier: bytes | None = b""
        """None if all jobs are known."""
        self.free = SortedList()
        """The positions of the jobs that can be claimed now."""
        self.strangers: set[bytes] = set()
        """The keys among the jobs that are none."""
        self._keys = keys
        self._in_hand = in_hand
        self._jobs: dict[bytes, int] = {}
        self._claims: dict[bytes, KeyValue] = {}
        self._recent_leases: deque[int] = deque(maxlen=JOBS_SPREAD_MAX)
        """The lease of each of the latest claims."""
        self._records: dict[bytes, KeyValue] = {}
        self._in_line: set[bytes] = set()
        """The keys of waiting workers of the development versions."""
        self._delayed = SortedList()
        """The due time and the position of each job that waits for nothing else."""
        self._listed: dict[bytes, int] = {}
        """The due time of each job in `_delayed`, and 0 for each one in `free`."""
        self._changed: set[bytes] = set()
        self._last = b""
        """The highest position that has been known."""

    def add_all(self, found: Iterable[KeyValue]) -> None:
        """Add keys that were read from the cluster."""
        for pair in found:
            self._note(pair)

    def follow(self, events: Sequence[Event]) -> None:
        if self.frontier is None and len(self.free) >= JOBS_KNOWN_MAX:
            self.frontier = self._last + b"\0"  # the producers are ahead, so read the rest when it is needed
        for event in events:
            self._note(event.kv)
        if events:
            self.revision = events[-1].kv.mod_revision

    def reconsider(self, position: bytes) -> None:
        """Have `update` decide again whether a job is free."""
        self._changed.add(position)

    def update(self, now_ms: int) -> list[tuple[bytes, Attempts]]:
        """Bring `free` up to date. Return the changed records whose jobs do not exist."""
        while self._delayed and self._delayed[0][0] <= now_ms:
            position = self._delayed.pop(0)[1]
            del self._listed[position]
            self._changed.add(position)
        orphans = []
        changed, self._changed = self._changed, set()
        for position in changed:
            if (due_ms := self._listed.pop(position, None)) == 0:
                self.free.remove(position)
            elif due_ms:
                self._delayed.remove((due_ms, position))
            if position not in self._jobs:
                if position in self._records and self._is_known(position):
                    orphans.append((position, self._attempts_of(position)))
            elif position not in self._in_hand and not self._is_claimed(position):
                if (due_ms := self._attempts_of(position).due_ms) > now_ms:
                    self._delayed.add((due_ms, position))
                else:
                    self.free.add(position)
                self._listed[position] = due_ms if due_ms > now_ms else 0
        return orphans

    @property
    def next_due_ms(self) -> int | None:
        return self._delayed[0][0] if self._delayed else None

    def take(self, count: int, spread: int, lease: int) -> list[FreeJob]:
        """Move `count` of the oldest free jobs to those in hand, with `spread` more to choose from.

        The leases of the latest claims show which clients are at work, so each can tell its own share of the
        positions without asking the others. Only if that share is too small does it pick at random.
        """
        chosen: list[bytes] = self.free[: count + spread]
        if len(chosen) > count:
            oldest, leases = chosen, sorted({lease, *self._recent_leases})
            shares, own = len(leases), leases.index(lease)
            chosen = list(islice((at for at in oldest if int(at[-4:], 16) % shares == own), count))
            if len(chosen) < count:
                chosen += random.sample(sorted(set(oldest).difference(chosen)), count - len(chosen))
        for position in chosen:
            self.free.remove(position)
            del self._listed[position]
        self._in_hand.update(chosen)
        return list(map(self._describe, chosen))

    def has_changed(self, job: FreeJob) -> bool:
        return self._describe(job.position) != job

    def is_undisputed(self, claim: Claim) -> bool:
        """True if a claim has lasted until `revision`, and no worker was in line then."""
        found = self._claims.get(claim.position)
        return not self._in_line and found is not None and found.mod_revision == claim.pair.mod_revision

    def _describe(self, position: bytes) -> FreeJob:
        claim, attempts = self._claims.get(position), self._attempts_of(position)
        return FreeJob(position, self._jobs.get(position, 0), claim.mod_revision if claim else 0, attempts)

    def _attempts_of(self, position: bytes) -> Attempts:
        return Attempts.of(self._records[position]) if position in self._records else _NO_ATTEMPTS

    def _is_claimed(self, position: bytes) -> bool:
        # A claim without a lease is a copy, such as make-mirror leaves. Nobody would ever release it.
        return position in self._claims and self._claims[position].lease != 0

    def _is_known(self, position: bytes) -> bool:
        return self.frontier is None or position < self.frontier

    def _note(self, pair: KeyValue) -> None:
        """Record a key, or its deletion, which has version 0."""
        key = pair.key
        if (parts := self._keys.pattern.fullmatch(key)) is None:
            if key.startswith(self._keys.jobs):
                (self.strangers.add if pair.version else self.strangers.discard)(key)
            elif key.startswith(self._keys.workers):
                (self._in_line.add if pair.lease else self._in_line.discard)(key)
            return
        kind, position = parts.groups()
        self._changed.add(position)
        if kind != b"jobs":
            pairs = self._claims if kind == b"claims" else self._records
            if not pair.version:
                pairs.pop(position, None)
                return
            pairs[position] = pair
            if pair.lease:
                self._recent_leases.append(pair.lease)
        elif not pair.version:
            self._jobs.pop(position, None)
        elif self._is_known(position):
            self._jobs[position] = pair.mod_revision
            self._last = max(self._last, position)
