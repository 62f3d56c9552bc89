"""Keeps a client's leases alive on one shared stream, and cancels the holder of a lost lease.

A lease is lost when the server says so, or just before its TTL has elapsed since the last successful renewal
was sent, because the server may expire it then. Client and server each measure durations on their own clock,
so the clocks need not agree. The time for which the client's machine is suspended counts too.
"""

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final

import trio

from clientctl.config import SUSPENSION_CHECK_S, LeaseLimits
from clientctl.connection.link import LEASE, REFUSALS, REQUIRE_HEALTH, Link
from clientctl.connection.shared_link import SharedLink
from clientctl.errors import KeyValueError, LeaseLost
from clientctl.handles.failures import Attempts, FailureLog, cluster_failures
from clientctl.handles.program_code import log
from clientctl.handles.suspensions import Moment, suspended_s
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader
from raftd.shared.tasks.timer_heap import TimerHeap
from raftd.shared.transport.stream import MessageStream, StreamEnded

__all__ = ["Lease"]

LEASE_MARGIN_S: Final = 0.05
"""A holder treats an unrenewed lease as lost this long before the TTL ends, so that its block is cancelled
before a server can expire the lease."""
CLOCK_DRIFT_MAX: Final = 0.001
"""A holder also allows for a server's clock that runs faster than its own by this fraction. NTP may slew each
of the two clocks by half as much."""


def _trusted_until(sent_at: float, ttl: int) -> float:
    """Return until when a holder may rely on a grant or a renewal that it sent at `sent_at`."""
    return sent_at + ttl * (1 - CLOCK_DRIFT_MAX) - LEASE_MARGIN_S


class Lease:
    """A lease that is being kept alive. `ttl` is the TTL in seconds that the server granted."""

    def __init__(self, lease_id: int, ttl: int, scope: trio.CancelScope) -> None:
        self.id = lease_id
        self.ttl = ttl
        self._clock = trio.lowlevel.current_clock()
        self._deadline = Moment.at(scope.deadline)
        self._is_lost = self._is_revoked = False
        self._cluster_id = 0
        # The blocks that a loss cancels. A lock of another blocking or asyncio client is in another Trio run.
        self._blocks = {scope: trio.lowlevel.current_trio_token()}
        # Used by `LeaseKeeper`: the send times of the renewals in flight, and when the next renewal is due.
        self.sent: deque[Moment] = deque()
        self.due_at = 0.0

    def __repr__(self) -> str:
        return f"<Lease {self.id:016x}, ttl {self.ttl} s{', lost' if self.lost else ''}>"

    @property
    def lost(self) -> bool:
        """True if the lease has ended, or may have. It becomes true before a server can expire the lease, and
        then stays true. It reads the clock, so it is accurate on any thread, even if no task has run for a
        long time."""
        if self.has_ended:
            self._is_lost = True
        return self._is_lost

    @property
    def has_ended(self) -> bool:
        """Like `lost`, but without a side effect, for use inside the library. Reading `lost` latches the
        loss, so a block that revokes its own lease raises `LeaseLost` only if the program has read `lost`.

        :meta private:
        """
        return self._is_revoked or not self.remaining_s

    @property
    def remaining_s(self) -> float:
        """The seconds until the lease is lost, unless it is renewed."""
        return 0.0 if self._is_lost else max(0.0, self._deadline.time - self._clock.current_time())

    def check(self) -> None:
        """Raise `LeaseLost` if the lease is lost."""
        if self.lost:
            raise self._loss_error()

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Cancel the block, which may be in any task, if the lease is lost; leaving it raises `LeaseLost`."""
        self.check()
        with trio.CancelScope() as scope:
            self._blocks[scope] = trio.lowlevel.current_trio_token()
            try:
                self._update_deadline(scope)
                yield
            finally:
                del self._blocks[scope]
        if scope.cancelled_caught or not self.remaining_s:
            raise self._loss_error()

    def _loss_error(self) -> LeaseLost:
        return lease_lost(self.id, LeaseGivenUp if self._is_revoked else LeaseLost)

    def confirm(self, header: ResponseHeader) -> None:
        """Mark the lease as lost if this reply has another cluster id than the first reply about the lease. A
        restored cluster may have the lease, but not the keys of its locks."""
        self._cluster_id = self._cluster_id or header.cluster_id
        if header.cluster_id not in (0, self._cluster_id):
            self.refused()

    # Called by `LeaseKeeper`

    def renewed(self, response: LeaseKeepAliveResponse, pause_min_s: float) -> None:
        """Handle the server's response to a renewal."""
        sent_at = self.sent.popleft().time
        self.confirm(response.header)
        if response.TTL <= 0 or not self.remaining_s:
            self.refused()
        else:
            self.ttl = response.TTL
            self._deadline = Moment.at(_trusted_until(sent_at, response.TTL))
            self.due_at = sent_at + max(response.TTL / 3, pause_min_s)
            self._update_deadlines()

    def refused(self) -> None:
        """Mark the lease as lost, because no server will renew it."""
        self._is_lost = True
        self._update_deadlines()

    def revoking(self) -> None:
        """Make `lost` true, because this client is about to revoke the lease. No block is cancelled yet,
        because the call that revokes the lease may be running in one of those blocks."""
        self._is_revoked = True

    def _update_deadlines(self) -> None:
        for scope, token in self._blocks.copy().items():
            if token is trio.lowlevel.current_trio_token():
                self._update_deadline(scope)
            else:
                with suppress(trio.RunFinishedError):
                    token.run_sync_soon(self._update_deadline, scope)

    def _update_deadline(self, scope: trio.CancelScope) -> None:
        if not self.remaining_s:
            scope.cancel()
        elif trio.lowlevel.current_clock() is self._clock:
            scope.deadline = self._deadline.time
        else:
            scope.deadline = trio.current_time() + self.remaining_s


class LeaseGivenUp(LeaseLost):
    """The program itself has ended the lease."""


def lease_lost(lease_id: int, kind: type[LeaseLost] = LeaseLost) -> LeaseLost:
    """Return the exception for a lost lease."""
    return kind(errors.NOT_FOUND, f"lease {lease_id:016x} expired or revoked")


def log_loss(what: str, error: Exception) -> None:
    """Log that `what`, such as a lock, was lost after the program had dropped its handle. Nothing is logged
    if the program ended the lease itself."""
    if isinstance(error, KeyValueError) and not isinstance(error, LeaseGivenUp):
        log("%s is lost: %s", what, error)


_keepers: Final[set[LeaseKeeper]] = set()
"""The keepers that are running."""


def kept_in_this_process() -> list[int]:
    """Return the ids of the leases that this process's clients keep alive. Any thread may call it."""
    return [lease_id for keeper in _keepers.copy() for lease_id in keeper._leases.copy()]


class LeaseKeeper:
    """Renews all leases of a client from one task, `run`. Lease holders use `kept`."""

    def __init__(self, link: SharedLink, limits: LeaseLimits, failures: FailureLog | None = None) -> None:
        self._link = link
        self._attempts = Attempts(failures or cluster_failures())
        link.on_failed = self._on_failed
        self._limits = limits
        self._leases: dict[int, Lease] = {}
        # A heap of (due time, tie-breaker, lease). An entry is stale, and ignored, if its time differs from
        # the lease's `due_at`.
        self._timers = TimerHeap(self._is_timer_current)
        self._timers_scheduled = 0
        # The leases with a renewal in flight, oldest first. The holder of such a lease may have left its
        # block since, and `_leases` may even have a new `Lease` with the same id.
        self._unanswered_leases: dict[int, Lease] = {}
        self._wakeup = trio.Event()
        self._idle = trio.lowlevel.ParkingLot()
        self._suspended_s = suspended_s()

    @asynccontextmanager
    async def kept(self, lease_id: int, ttl: int, granted_at: float) -> AsyncIterator[Lease]:
        """Keep a lease alive while the block runs, and cancel the block if the lease is lost.

        Leaving the cancelled block raises `LeaseLost`, unless the block raises something else. `granted_at`
        is on Trio's clock, and must not be later than the server's grant or last renewal.
        """
        if lease_id in self._leases:
            raise ValueError(f"lease {lease_id:016x} is already being kept alive")
        with trio.CancelScope(deadline=_trusted_until(granted_at, ttl)) as scope:
            lease = self._leases[lease_id] = Lease(lease_id, ttl, scope)
            lease.due_at = granted_at + ttl / 3
            self._schedule(lease)
            self._idle.unpark_all()
            try:
                yield lease
            finally:
                del self._leases[lease_id]
                self._timers.on_cancelled()
                if not self._is_renewal_due:
                    self._attempts.abandoned()
                was_lost = not lease.remaining_s
                if not was_lost:
                    lease.revoking()
                lease.refused()  # locks in other tasks must end before the lease is revoked
        if was_lost:
            lease.check()

    def revoking(self, lease_id: int) -> None:
        """Tell the holder of a lease, if it is kept here, that this client is about to revoke it."""
        if (lease := self._leases.get(lease_id)) is not None:
            lease.revoking()

    async def run(self) -> None:
        """Renew leases when they are due, until cancelled."""
        _keepers.add(self)
        try:
            await self._keep_renewing()
        finally:
            _keepers.discard(self)

    async def _keep_renewing(self) -> None:
        while True:
            while not self._leases:
                self._wakeup = trio.Event()
                await self._wakeup.wait()
            link = await self._link.get()
            try:
                error = await self._run_stream(link)
                refused_leases = self._leases_refused_by(error)
            finally:
                self._on_stream_lost()
            self._link.failed(link, error)
            if error.code in REFUSALS:
                for lease in refused_leases:
                    lease.refused()
                # Let the holders exit first, so that no more renewals are sent for these leases.
                await trio.lowlevel.checkpoint()

    async def notice_suspensions(self) -> None:
        """After a suspension, correct the timers that have stood still, and renew at once."""
        while True:
            if not self._leases:
                await self._idle.park()
            await trio.sleep(SUSPENSION_CHECK_S)
            if self._suspended_s != (total_s := suspended_s()):
                self._suspended_s = total_s
                for lease in self._leases.values():
                    lease._update_deadlines()
                    if not lease.sent:
                        lease.due_at = trio.current_time()
                        self._schedule(lease)

    @property
    def _is_renewal_due(self) -> bool:
        if not self._leases:
            return False
        return bool(self._unanswered_leases) or (
            bool(self._timers) and self._timers.peek()[0] <= trio.current_time()
        )

    def _on_failed(self, error: Status) -> None:
        # Count the failure only if a renewal is due. Otherwise the next connection would get no reply that
        # clears the failure.
        if self._is_renewal_due:
            self._attempts.failed(error.text)

    def _leases_refused_by(self, error: Status) -> list[Lease]:
        """Return the leases that a refusal applies to. Servers respond in order, and stop at the first lease
        that the user may not renew."""
        if errors.PERMISSION_DENIED_ERROR.matches(error) and self._unanswered_leases:
            first = self._leases.get(next(iter(self._unanswered_leases)))
            return [] if first is None else [first]
        return list(self._leases.values())

    async def _run_stream(self, link: Link) -> Status:
        """Renew leases on one stream, and return why it ended."""
        try:
            async with (
                link.stream(LEASE["LeaseKeepAlive"], metadata=REQUIRE_HEALTH) as stream,
                trio.open_nursery() as tasks,
            ):
                end_statuses: list[Status] = []

                async def send() -> None:
                    if (end := await self._send_renewals(stream)) is not None:
                        end_statuses.append(end)
                        tasks.cancel_scope.cancel()

                tasks.start_soon(send)
                end_statuses.append(await self._receive_responses(stream))
                tasks.cancel_scope.cancel()
            return end_statuses[0]
        except Status as error:
            return error

    async def _send_renewals(self, stream: MessageStream) -> Status | None:
        try:
            while True:
                self._wakeup = trio.Event()
                if not await self._renew_due(stream):
                    return Status(errors.UNAVAILABLE, "the server is not responding to lease keepalives")
                with trio.CancelScope(deadline=self._timers.peek()[0] if self._timers else float("inf")):
                    await self._wakeup.wait()
        except StreamEnded, Status:
            # `_receive_responses` fails with the same error, and returns it.
            return None

    async def _renew_due(self, stream: MessageStream) -> bool:
        """Send the renewals that are due. False if the last renewal of a lease is still unanswered."""
        limits = self._limits
        now = trio.current_time()
        sent_count = 0
        while self._timers and self._timers.peek()[0] <= now and sent_count < limits.renewals_max:
            _, _, lease = timer = self._timers.pop()
            if not self._is_timer_current(timer):
                continue
            if not lease.remaining_s:
                lease.refused()
                continue
            if lease.id in self._unanswered_leases:
                return False
            lease.sent.append(Moment.at(now))
            self._unanswered_leases[lease.id] = lease
            # If the response has not arrived by then, the stream counts as failed.
            lease.due_at = now + min(limits.answer_timeout_s, max(lease.ttl / 3, limits.renewal_pause_min_s))
            self._schedule(lease)
            await stream.send(LeaseKeepAliveRequest(ID=lease.id))
            sent_count += 1
        return True

    async def _receive_responses(self, stream: MessageStream) -> Status:
        try:
            while True:
                for response in await stream.receive_all():
                    self._link.served()
                    self._attempts.succeeded()
                    if (lease := self._unanswered_leases.pop(response.ID, None)) is not None:
                        lease.renewed(response, self._limits.renewal_pause_min_s)
                        self._schedule(lease)
                await trio.lowlevel.checkpoint()
        except StreamEnded:
            return Status(errors.UNAVAILABLE, "the keepalive stream has ended")
        except Status as error:
            return error

    def _is_timer_current(self, timer: tuple[float, int, Lease]) -> bool:
        due_at, _, lease = timer
        return self._leases.get(lease.id) is lease and lease.due_at == due_at

    def _schedule(self, lease: Lease) -> None:
        self._timers_scheduled += 1
        self._timers.push((lease.due_at, self._timers_scheduled, lease))
        self._wakeup.set()

    def _on_stream_lost(self) -> None:
        """After the stream is lost, schedule unanswered renewals to be resent immediately."""
        self._timers = TimerHeap(self._is_timer_current)
        self._unanswered_leases.clear()
        for lease in self._leases.values():
            if lease.sent:
                lease.sent.clear()
                lease.due_at = trio.current_time()
            self._schedule(lease)


async def renew_once(link: Link, lease_id: int) -> LeaseKeepAliveResponse:
    """Renew a lease once, on a stream of its own. Raises `Status`."""
    async with link.stream(LEASE["LeaseKeepAlive"], metadata=REQUIRE_HEALTH) as stream:
        try:
            await stream.send(LeaseKeepAliveRequest(ID=lease_id))
            response = (await stream.receive_all())[0]
        except StreamEnded:
            raise Status(errors.UNAVAILABLE, "the keepalive stream has ended") from None
    assert isinstance(response, LeaseKeepAliveResponse)
    return response
