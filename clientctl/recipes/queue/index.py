"""A client's copy of the front of a job queue, without values: which jobs are free, and which are due soon.

It does no I/O and has no clock. It lags behind the cluster, which occasionally causes a claim to fail, but is
never unsafe: a claim succeeds only if the job has not changed.
"""

import heapq
import random
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from clientctl.config import JOBS_FIRST_PAGE, JOBS_SPREAD_MAX
from clientctl.recipes.queue.keys import Attempts, FreeJob, JobKeys
from clientctl.recipes.queue.positions import DELAYED_END, DELAYED_START, first_due_at, ready_at_ms
from raftd.shared.pb.kv_pb2 import Event, KeyValue

JOBS_LOOKAHEAD_S: Final = 20
"""The index includes the first delayed jobs that are due within this time. It must exceed `JOBS_LINGER_S`,
because an idle client refreshes its index only that often."""
JOBS_KNOWN_MAX: Final = 4096
"""A client that knows more unclaimed jobs than this forgets the newer ones until it needs them."""

_NO_ATTEMPTS: Final = Attempts()


@dataclass(eq=False, slots=True)
class Lane:
    """The ready jobs or the delayed jobs. The index has read the positions below `frontier`, and the lane
    continues to `end`."""

    frontier: bytes
    end: bytes
    unclaimed: SortedList = field(default_factory=SortedList)
    """The positions of the jobs that nobody holds, including those that are not due yet."""
    page_size: int = JOBS_FIRST_PAGE
    page_end: bytes | None = None
    """Where the next read ends at the latest. This never affects which jobs are found."""


class JobIndex:
    """Holds all claims, and the jobs at the front of both lanes (see `positions`) with their records. A job's
    *record* is its key under `attempts/`."""

    def __init__(self, keys: JobKeys, held_positions: set[bytes]) -> None:
        """`held_positions` has the positions that this client holds or is claiming. They are never free."""
        self.revision = 0
        """Everything here is as it was at this revision."""
        self.ready, self.delayed = Lane(b"", DELAYED_START), Lane(DELAYED_START, DELAYED_END)
        self.foreign_keys: set[bytes] = set()
        """The keys under the jobs' prefix that are not jobs."""
        self._keys = keys
        self._held_positions = held_positions
        self._now_ms = 0
        self._job_revisions: dict[bytes, int] = {}
        self._claims: dict[bytes, KeyValue] = {}
        self._recent_leases: deque[int] = deque(maxlen=JOBS_SPREAD_MAX)
        """The lease of each of the latest claims."""
        self._records: dict[bytes, KeyValue] = {}
        self._postponed = SortedList()
        """The due time and the position of each unclaimed job that is delayed only by its record: a large job
        that is waiting for a retry, or a job whose producer delayed it in place. These jobs are in no lane's
        `unclaimed`."""
        self._postponed_until: dict[bytes, int] = {}
        self._changed_positions: set[bytes] = set()

    # Input.

    def add_all(self, pairs: Iterable[KeyValue]) -> None:
        """Add keys that were read from the cluster."""
        for pair in pairs:
            self._record_key(pair)

    def follow(self, events: Sequence[Event]) -> None:
        for event in events:
            self._record_key(event.kv)
        if events:
            self.revision = events[-1].kv.mod_revision

    def reconsider(self, position: bytes) -> None:
        """Have `update` decide again whether a job is free."""
        self._changed_positions.add(position)

    def update(self, now_ms: int) -> list[tuple[bytes, Attempts]]:
        """Decide which jobs are free. Return the changed records whose jobs do not exist, so that the caller
        can delete them."""
        orphans, self._now_ms = [], now_ms
        changed, self._changed_positions = self._changed_positions, set()
        for position in changed:
            self._remove_from_free(position)
            if position not in self._job_revisions:
                if position in self._records:
                    orphans.append((position, self._attempts_of(position)))
            elif position not in self._held_positions and not self._is_claimed(position):
                self._add_to_free(position)
        return orphans

    def trim(self, needed: int) -> None:
        """Forget the newer jobs of a lane whose producers are far ahead. They are read again when needed."""
        kept_count = needed + JOBS_KNOWN_MAX // 2
        for lane in (self.ready, self.delayed):
            if len(lane.unclaimed) > needed + JOBS_KNOWN_MAX:
                lane.frontier, lane.page_end = lane.unclaimed[kept_count + 1], None
                for position in [known for known in self._job_revisions if not self._is_known(known)]:
                    self._remove_from_free(position)
                    del self._job_revisions[position]
                    self._records.pop(position, None)

    def next_read(self, needed: int) -> tuple[Lane, bytes] | None:
        """Return a lane of which too little is known to choose `needed` jobs, and how far to read it."""
        ready = self.ready
        delayed = self.delayed
        lookahead_ms = JOBS_LOOKAHEAD_S * 1000
        if len(ready.unclaimed) <= needed and ready.frontier < ready.end:
            return ready, ready.page_end or ready.end
        if len(delayed.unclaimed) <= needed and delayed.frontier < first_due_at(self._now_ms + lookahead_ms):
            return delayed, first_due_at(self._now_ms + 2 * lookahead_ms)
        return None

    # The free jobs.

    @property
    def free_count(self) -> int:
        """The number of known jobs that can be claimed now."""
        return len(self.ready.unclaimed) + sum(self._due_counts())

    @property
    def next_due_ms(self) -> int | None:
        delayed_due, postponed_due = self._due_counts()
        times = [ready_at_ms(position) for position in self.delayed.unclaimed[delayed_due : delayed_due + 1]]
        times += [due_ms for due_ms, _ in self._postponed[postponed_due : postponed_due + 1]]
        return min(times, default=None)

    def oldest(self, count: int) -> list[bytes]:
        """Return the positions of up to `count` free jobs, in the order in which they became ready."""
        delayed_due, postponed_due = self._due_counts()
        if not (delayed_due or postponed_due):
            return list(self.ready.unclaimed[:count])
        merged = heapq.merge(
            ((self._put_at_ms(position), position) for position in self.ready.unclaimed),
            ((ready_at_ms(position), position) for position in islice(self.delayed.unclaimed, delayed_due)),
            islice(self._postponed, postponed_due),
        )
        return [position for _, position in islice(merged, count)]

    def choose(self, count: int, spread: int, lease: int) -> list[bytes]:
        """Return `count` of the oldest free jobs, with `spread` more to choose from.

        The leases of the latest claims show which clients are at work, so each client can compute its own
        share of the positions without asking the others. If that share is too small, the remaining jobs are
        picked at random.
        """
        candidates = self.oldest(count + spread)
        if len(candidates) <= count:
            return candidates
        leases = sorted({lease, *self._recent_leases})
        own_share = leases.index(lease)
        in_own_share = (
            position for position in candidates if int(position[-4:], 16) % len(leases) == own_share
        )
        chosen = list(islice(in_own_share, count))
        if len(chosen) < count:
            chosen += random.sample(sorted(set(candidates).difference(chosen)), count - len(chosen))
        return chosen

    def take(self, job: FreeJob) -> None:
        """Mark a free job as held by this client."""
        self._remove_from_free(job.position)
        self._held_positions.add(job.position)

    def describe(self, position: bytes) -> FreeJob:
        claim = self._claims.get(position)
        attempts = self._attempts_of(position)
        return FreeJob(
            position, self._job_revisions.get(position, 0), claim.mod_revision if claim else 0, attempts
        )

    def _due_counts(self) -> tuple[int, int]:
        """Return how many of the delayed jobs and of the postponed ones are due."""
        later_ms = self._now_ms + 1
        delayed = self.delayed.unclaimed.bisect_left(first_due_at(later_ms))
        return delayed, self._postponed.bisect_left((later_ms,))

    def _put_at_ms(self, position: bytes) -> int:
        # A time in the future comes from a fast clock, or from an old position with 16 random digits. Such a
        # job counts as the oldest, so that retries do not overtake it.
        put_at_ms = ready_at_ms(position)
        return put_at_ms if put_at_ms <= self._now_ms else 0

    def _add_to_free(self, position: bytes) -> None:
        lane = self._lane_of(position)
        due_ms = self._attempts_of(position).due_ms
        if due_ms > (ready_at_ms(position) if lane is self.delayed else 0):
            self._postponed.add((due_ms, position))
            self._postponed_until[position] = due_ms
        else:
            lane.unclaimed.add(position)

    def _remove_from_free(self, position: bytes) -> None:
        if (due_ms := self._postponed_until.pop(position, None)) is not None:
            self._postponed.remove((due_ms, position))
        else:
            self._lane_of(position).unclaimed.discard(position)

    # The keys.

    def _attempts_of(self, position: bytes) -> Attempts:
        return Attempts.of(self._records[position]) if position in self._records else _NO_ATTEMPTS

    def _is_claimed(self, position: bytes) -> bool:
        # A claim without a lease is a copy, such as make-mirror leaves. Nobody would ever release it.
        return position in self._claims and self._claims[position].lease != 0

    def _lane_of(self, position: bytes) -> Lane:
        return self.ready if position < DELAYED_START else self.delayed

    def _is_known(self, position: bytes) -> bool:
        return position < self._lane_of(position).frontier

    def _record_key(self, pair: KeyValue) -> None:
        """Record a key, or its deletion, which has version 0."""
        key = pair.key
        if (parts := self._keys.pattern.fullmatch(key)) is None:
            if key.startswith(self._keys.jobs):
                if pair.version:
                    self.foreign_keys.add(key)
                else:
                    self.foreign_keys.discard(key)
            return
        kind, position = parts.groups()
        if pair.version and kind != b"claims" and not self._is_known(position):
            return
        self._changed_positions.add(position)
        if kind != b"jobs":
            pairs = self._claims if kind == b"claims" else self._records
            if not pair.version:
                pairs.pop(position, None)
                return
            pairs[position] = pair
            if pair.lease:
                self._recent_leases.append(pair.lease)
        elif pair.version:
            self._job_revisions[position] = pair.mod_revision
        else:
            self._job_revisions.pop(position, None)
