"""A distributed scheduler: all workers wait for the next tick, and one claims it with a transaction.

The schedule's key holds the last claimed tick as "TIME CLAIM": its due time in ISO 8601, and a random token
by which a worker recognizes its own claim. A claim succeeds only if the key is unchanged since the worker
read it.
"""

import secrets
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Final, Self

import trio

from clientctl.config import SCHEDULE_CHECK_S, LeaseLimits
from clientctl.errors import Compacted, OutcomeUnknown
from clientctl.internal.wait_queue import retry
from clientctl.requests import compare, put_request
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare

if TYPE_CHECKING:
    from clientctl.client import Client

_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True, slots=True)
class Tick:
    """A tick claimed by this worker alone.

    `revision` is a fencing token: it increases with each tick. `held` is a condition for `Client.txn` that is
    true until a later tick is claimed.
    """

    due: datetime
    revision: int
    held: Compare


def now() -> datetime:
    return datetime.now(UTC)


class Times:
    """The due times of a schedule: multiples of `seconds` since 1970, or a cron expression in `timezone`.
    Raises ValueError."""

    def __init__(self, seconds: float | None, cron: str | None, timezone: tzinfo) -> None:
        if (seconds is None) == (cron is None):
            raise ValueError("give either seconds or cron")
        if seconds is not None and not 0.001 <= seconds <= 1e9:
            raise ValueError(f"seconds must be between 0.001 and 1e9, not {seconds}")
        if not isinstance(cron, str | None):
            raise TypeError('cron must be text, such as "0 3 * * *"')
        if not isinstance(timezone, tzinfo):
            raise TypeError('timezone must be a tzinfo, such as zoneinfo.ZoneInfo("Europe/Berlin")')
        self._period = timedelta(seconds=seconds or 0)
        self._cron, self._timezone = cron and _MACROS.get(cron.strip().lower(), cron), timezone
        self.after(now())

    def after(self, moment: datetime) -> datetime:
        """Return the first due time after `moment`."""
        if self._cron is None:
            return self.latest(moment) + self._period
        return self._by_cron(self._cron, moment, reverse=False)

    def latest(self, moment: datetime) -> datetime:
        """Return the last due time at or before `moment`."""
        if self._cron is None:
            return moment - (moment - _EPOCH) % self._period
        return self._by_cron(self._cron, moment.replace(microsecond=0) + timedelta(seconds=1), reverse=True)

    def _by_cron(self, cron: str, moment: datetime, *, reverse: bool) -> datetime:
        from cronsim import CronSim, CronSimError  # most programs have no cron expression

        try:
            times = (it.astimezone(UTC) for it in CronSim(cron, moment.astimezone(self._timezone), reverse))
            # In the repeated hour at the end of daylight saving time, a local time may fall on the wrong side
            # of `moment`.
            return next(it for it in times if (it < moment if reverse else it > moment))
        except (CronSimError, StopIteration) as error:
            raise ValueError(f"cron expression {cron!r}: {str(error) or 'it is never due'}") from None


class Schedule:
    """Returned by `Client.every`: an async iterator over the ticks that this worker claims."""

    def __init__(
        self, client: "Client", key: bytes, times: Times, limits: LeaseLimits, *, skip_missed: bool
    ) -> None:
        self._client = client
        self._key = key
        self._times = times
        self._limits = limits
        self._skip_missed = skip_missed
        self._has_connected = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Tick:
        if not self._has_connected:  # an outage is waited out, but a wrong endpoint must not go unnoticed
            await self._client.get(self._key)
            self._has_connected = True
        while True:
            last = await retry(self._last_claim, self._limits)
            due = self._times.after(self._time_of(last))
            if (wait_s := (due - now()).total_seconds()) > 0:
                await trio.sleep(min(wait_s, SCHEDULE_CHECK_S))
            if now() < due:
                continue
            if self._skip_missed:
                due = max(due, self._times.latest(now()))
            if revision := await self._claim(last, due):
                return Tick(due, revision, compare(self._key, "mod", "=", revision))

    async def _last_claim(self) -> KeyValue:
        """Read the schedule's key. The first worker creates it with the current time, so past ticks never
        run."""
        while not (found := (await self._client.get(self._key)).kvs):
            await self._client.txn(
                [compare(self._key, "version", "=", 0)], [put_request(self._key, _claim_of(now()))]
            )
        return found[0]

    def _time_of(self, claim: KeyValue) -> datetime:
        try:
            # Other data, such as the number 20240101, must not be mistaken for a time.
            day, time = claim.value.partition(b" ")[0].decode().split("T")
            moment = datetime.fromisoformat(f"{day}T{time}")
        except ValueError:
            raise ValueError(
                f"key {self._key!r} holds no schedule: delete it, or choose another name"
            ) from None
        return moment if moment.tzinfo else moment.replace(tzinfo=UTC)

    async def _claim(self, last: KeyValue, due: datetime) -> int:
        """Return the revision of this worker's claim, or 0 if another worker was first."""
        claim = _claim_of(due)
        unchanged = compare(self._key, "mod", "=", last.mod_revision)
        is_uncertain = False

        async def attempt() -> int:
            nonlocal is_uncertain
            try:
                reply = await self._client.txn([unchanged], [put_request(self._key, claim)])
            except OutcomeUnknown:
                is_uncertain = True
                raise
            if reply.succeeded:
                return reply.header.revision
            return await self._own_claim_after(last, claim) if is_uncertain else 0

        return await retry(attempt, self._limits)

    async def _own_claim_after(self, last: KeyValue, claim: bytes) -> int:
        """Return the revision of the write that followed `last` if it was `claim`, else 0. Later claims may
        have overwritten it since."""
        try:
            async with self._client.watch(self._key, start_revision=last.mod_revision + 1) as events:
                found = [(await anext(events)).kv]
        except Compacted:
            found = list((await self._client.get(self._key)).kvs)
        return found[0].mod_revision if found and found[0].value == claim else 0


def _claim_of(due: datetime) -> bytes:
    return f"{due.isoformat()} {secrets.token_hex(8)}".encode()
