"""A distributed scheduler: all workers wait for the next tick, and one claims it with a transaction.

The schedule's key holds the last claimed tick as "TIME CLAIM TIMES": its due time in ISO 8601, a random token
by which a worker recognizes its own claim, and a description of the schedule. A claim succeeds only if the
key is unchanged since the worker read it.
"""

import secrets
import weakref
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import trio

from clientctl.config import LeaseLimits
from clientctl.errors import Compacted, OutcomeUnknown, WaitCancelled
from clientctl.handles.program_code import log
from clientctl.handles.waits import Reader
from clientctl.recipes import skipped_time
from clientctl.recipes.client_interface import RecipeClient
from clientctl.requests import compare, put_request
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.lineage import differ
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare
lazy from clientctl.recipes.due_times import Times

__all__ = ["Tick"]

SCHEDULE_CHECK_S: Final = 60.0
"""A waiting scheduler rereads the clock and the last run at least this often: either may have been reset."""


@dataclass(frozen=True, slots=True)
class Tick:
    """A tick claimed by this worker alone.

    `due` is in the schedule's time zone. `revision` is a fencing token: it increases with each tick. `held`
    is a condition for `Client.txn` that is true until a later tick is claimed.
    """

    due: datetime
    revision: int
    held: Compare


def now() -> datetime:
    return datetime.now(UTC)


class _Clock:
    """The wall clock, plus the time that tests have skipped in a cluster."""

    def __init__(self) -> None:
        self._skipped_at_start = skipped_time.by_cluster.copy()

    def now(self, cluster_id: int) -> datetime:
        return now() + skipped_time.of(cluster_id)

    def without_new_skips(self, cluster_id: int) -> datetime:
        """Like `now`, but without the time that was skipped since this clock was created. A test may skip
        time before a schedule's first step, and expects the ticks of that time."""
        return now() + self._skipped_at_start.get(cluster_id, timedelta())


@dataclass(slots=True)
class _Claim:
    """An attempt to claim the tick `due`, by writing `value` to the schedule's key. `last` is the version of
    the key that was read from the cluster `cluster_id`. `is_uncertain` becomes True if the write may have
    succeeded without a reply."""

    last: KeyValue
    cluster_id: int
    due: datetime
    value: bytes
    is_uncertain: bool = False


class Schedule(Reader[Tick]):
    """Returned by `Client.every`: an async iterator over the ticks that this worker claims. If a step is
    cancelled while it claims a tick, the next step completes the claim. A claim that is in flight at `close`
    may still deliver its tick."""

    def __init__(
        self, client: RecipeClient, key: bytes, times: Times, limits: LeaseLimits, *, skip_missed: bool
    ) -> None:
        super().__init__()
        self._client = client
        self._key = key
        self._times = times
        self._limits = limits
        self._skip_missed = skip_missed
        self._has_connected = False
        # The last tick that this worker knows to be claimed, and the cluster that said so.
        self._last_claimed_tick: datetime | None = None
        self._cluster_id = 0
        self._interrupted_claims: deque[_Claim] = deque()
        self._clock = _Clock()
        weakref.finalize(self, _warn_of_lost_ticks, key, self._interrupted_claims)

    def __repr__(self) -> str:
        return f"<Schedule {quoted(self._key)}, {self._times}>"

    async def _next_item(self) -> Tick:
        while True:
            with self._waits.wait():
                claim = (
                    self._interrupted_claims.popleft()
                    if self._interrupted_claims
                    else await self._wait_for_next_claim()
                )
            self._waits.check()
            try:
                # No other worker will get a claimed tick, so closing waits briefly for the reply.
                with self._waits.wait(grace_s=self._limits.release_timeout_s):
                    revision = await self._client.outages.retry_until_done(
                        partial(self._attempt_claim, claim)
                    )
            except trio.Cancelled, KeyboardInterrupt, WaitCancelled:
                claim.is_uncertain = True
                self._interrupted_claims.append(claim)
                if self._is_closed:
                    _warn_of_lost_ticks(self._key, self._interrupted_claims)
                raise
            if revision:
                self._last_claimed_tick = claim.due
                self._log_skipped(claim)
                due = claim.due.astimezone(self._times.timezone)
                return Tick(due, revision, compare(self._key, "mod", "=", revision))

    def _log_skipped(self, claim: _Claim) -> None:
        """Log the ticks that were skipped before this claim. Only the worker that won the claim does so, so
        each gap is logged once."""
        if (first := self._times.after(self._time_of(claim.last))) < claim.due:
            text = "schedule %s: skipped the ticks from %s until before %s, because no worker was waiting"
            log(text, quoted(self._key), first, claim.due)

    def close(self) -> None:
        super().close()
        _warn_of_lost_ticks(self._key, self._interrupted_claims)

    def warn_of(self, ticks: deque[Tick]) -> None:
        """Discard ticks that were claimed, but that their worker never came for, and report them."""
        _warn_of_lost_ticks(self._key, ticks)

    async def _wait_for_next_claim(self) -> _Claim:
        """Wait until a tick is due."""
        if not self._has_connected:  # a wrong endpoint must not go unnoticed
            await self._client.outages.retry_transient(partial(self._client.get, self._key))
            self._has_connected = True
        while True:
            last = await self._client.outages.retry_until_done(self._read_or_reset)
            due = self._times.after(self._time_of(last))
            with skipped_time.until_a_skip():
                if (wait_s := (due - self._now()).total_seconds()) > 0:
                    await trio.sleep(min(wait_s, SCHEDULE_CHECK_S))
            if self._now() < due:
                continue
            if self._skip_missed:
                due = max(due, self._times.latest(self._now()))
            return _Claim(last, self._cluster_id, due, self._value_of(due))

    def _now(self) -> datetime:
        return self._clock.now(self._cluster_id)

    async def _read_or_reset(self) -> KeyValue:
        """Return the schedule's key, once it holds a tick from which this worker can resume."""
        while True:
            reply = await self._client.get(self._key)
            last = reply.kvs[0] if reply.kvs else None
            cluster_id = reply.header.cluster_id
            if last is None:
                await self._reset(0, self._starting_time(cluster_id))
            elif (corrected := self._correction_of(last, cluster_id)) is not None:
                await self._reset(last.mod_revision, corrected)
            else:
                self._last_claimed_tick, self._cluster_id = self._time_of(last), cluster_id
                return last

    def _starting_time(self, cluster_id: int) -> datetime:
        """Return the time from which a new or changed schedule counts, so that its past ticks never run."""
        is_first_step = self._last_claimed_tick is None
        return self._clock.without_new_skips(cluster_id) if is_first_step else self._clock.now(cluster_id)

    def _correction_of(self, last: KeyValue, cluster_id: int) -> datetime | None:
        """Return the time that the key should hold instead, if the schedule has changed, or if a restore has
        undone ticks."""
        stored = self._time_of(last)
        # A worker adopts the key only when it starts. Otherwise two workers with different schedules under
        # the same name would keep resetting each other.
        if self._last_claimed_tick is None and self._describes_other_schedule(last):
            return max(self._starting_time(cluster_id), stored)
        if (
            self._last_claimed_tick
            and stored < self._last_claimed_tick
            and differ(self._cluster_id, cluster_id)
        ):
            return self._last_claimed_tick
        return None

    async def _reset(self, mod_revision: int, time: datetime) -> None:
        """Set the key to `time`, unless another worker has changed it since `mod_revision`."""
        unchanged = compare(self._key, "mod", "=", mod_revision)
        await self._client.txn([unchanged], [put_request(self._key, self._value_of(time))])

    def _value_of(self, due: datetime) -> bytes:
        return f"{due.isoformat()} {secrets.token_hex(8)} {self._times}".encode()

    def _describes_other_schedule(self, pair: KeyValue) -> bool:
        """True if the claim describes another schedule. A claim in the older format "TIME CLAIM" describes no
        schedule, and counts as this one's."""
        description = pair.value.split(b" ", 2)[2:]
        return bool(description) and description != [str(self._times).encode()]

    def _time_of(self, pair: KeyValue) -> datetime:
        try:
            # Other data, such as the number 20240101, must not be mistaken for a time.
            day, time = pair.value.partition(b" ")[0].decode().split("T")
            moment = datetime.fromisoformat(f"{day}T{time}")
        except ValueError:
            raise ValueError(
                f"key {self._key!r} holds no schedule: delete it, or choose another name"
            ) from None
        return moment if moment.tzinfo else moment.replace(tzinfo=UTC)

    async def _attempt_claim(self, claim: _Claim) -> int:
        """Return the revision of this worker's claim, or 0 if another worker was first."""
        # Check with a read whether the earlier write has succeeded, before writing again. Otherwise a caller
        # who cancels each wait sooner than a write completes would never get its tick.
        if claim.is_uncertain and (revision := await self._revision_of(claim)):
            return revision
        unchanged = compare(self._key, "mod", "=", claim.last.mod_revision)
        try:
            reply = await self._client.txn([unchanged], [put_request(self._key, claim.value)])
        except OutcomeUnknown:
            claim.is_uncertain = True
            raise
        if reply.succeeded:
            return reply.header.revision
        return await self._revision_of(claim) if claim.is_uncertain else 0

    async def _revision_of(self, claim: _Claim) -> int:
        """Return the revision at which a claim succeeded, or 0 if it did not. Later claims may have
        overwritten it since."""
        reply = await self._client.get(self._key)
        pairs = list(reply.kvs)
        start_revision = claim.last.mod_revision + 1
        has_changed = (pairs[0].mod_revision if pairs else reply.header.revision) >= start_revision
        is_foreign = not pairs or pairs[0].value != claim.value
        # In a restored cluster, the watch might wait for a write that nobody makes.
        if has_changed and is_foreign and not differ(claim.cluster_id, reply.header.cluster_id):
            with suppress(Compacted):
                async with self._client.watch(self._key, start_revision=start_revision) as events:
                    pairs = [(await anext(events)).kv]
        return pairs[0].mod_revision if pairs and pairs[0].value == claim.value else 0


def _warn_of_lost_ticks[Lost: (Tick, _Claim)](key: bytes, ticks: deque[Lost]) -> None:
    with suppress(IndexError):  # another thread may take the last one
        while True:
            due = ticks.popleft().due
            log("schedule %s: a cancelled wait may have claimed the tick %s, which is lost", quoted(key), due)
