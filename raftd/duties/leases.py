"""Lease expiry on the leader: counts down TTLs, renews leases, and revokes the expired ones.

A new leader loads all leases once its no-op is applied. It gives each short lease its full TTL plus an
election timeout, because it cannot know which leases its predecessor renewed. A renewal is acknowledged only
after a heartbeat round that started after the renewal arrived; otherwise another node might already be the
leader, and be counting down without that renewal. Leases are revoked by a log command that names this term
and is void in any other. So a lease may expire late, but never early.

A long lease keeps its age across a change of leader, because the log has the cluster time of its last
renewal, to within `RENEWAL_WINDOW_MS`: a later renewal is acknowledged only after a *checkpoint* has recorded
it. While there are long leases and nothing else is written, empty checkpoints keep the log's cluster time
current. So a new leader prolongs a long lease by at most that window, plus `CHECKPOINT_INTERVAL_MAX_MS`, plus
an election timeout.

While the disks are full, cluster time stands still (`raftd.node.reserve`), so each lease needs at most one
more checkpoint. The leader's countdown continues nevertheless.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final

import trio

from raftd.core.messages import Entry, EntryKind
from raftd.duties.lease_countdown import LeaseCountdown
from raftd.kv.applied import Applied
from raftd.kv.schema.lease_rows import Lease, LeaseChange, lease_key
from raftd.kv.schema.log_entry import Kind, single
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute
from raftd.node.read import Budget, Cost, Read, read_nothing, run_read
from raftd.serving.frontend.backend import PENDING_TTL
from raftd.shared.errors import OK, Status
from raftd.shared.limits import COMMANDS_AT_ONCE, RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.pb import session_pb2
from raftd.shared.tasks.clock import current_time

log = get_logger()

MAX_EXPIRED_LEASES: Final = 256
"""Leases revoked by one command, and heap entries examined between two yields."""
CHECKPOINT_INTERVAL_MIN_MS: Final = 1000
CHECKPOINT_INTERVAL_MAX_MS: Final = 15_000
"""How far the log's cluster time may fall behind. In each term the interval starts at the minimum and
doubles, so that leases age even if no leader lasts as long as the maximum."""
CHECKPOINT_WAIT_S: Final = 0.05
"""How long a renewal that needs a checkpoint may hold up the other renewals in its batch."""
CHECKPOINTS_IN_FLIGHT_MAX: Final = 128
LEASES_PER_BLOCK: Final = 480
"""A checkpoint of this many leases takes one block of the journal, as an empty one does."""
RESERVE_CHECKPOINTS_MAX: Final = 64
"""The number of blocks in the journal's reserve that checkpoints may use."""


class Leases:
    """`_countdown` is the countdown for `_term`. Lease changes that are applied between the term's no-op and
    the end of loading are kept in `_buffered_changes` and replayed afterwards. Replaying a change that the
    load already included is harmless.

    After an unexpected error the countdown is loaded again, and inherits its deadlines from
    `_discarded_countdown`.
    """

    def __init__(self, node: Node, election_timeout_ms: int) -> None:
        self._node = node
        self._grace_ms = election_timeout_ms
        self._term = 0
        self._countdown: LeaseCountdown | None = None
        self._discarded_countdown: LeaseCountdown | None = None
        self._load_requests = 0
        """Counts the requests to load the leases, so that the result of a load that began before the latest
        request is dropped."""
        self._buffered_changes: list[LeaseChange] = []
        self._term_began_ms = self._log_time_ms = 0
        """The log's cluster time at the no-op of `_term`, and at the last applied entry."""
        self._has_checkpoint = False
        """True if a checkpoint is known to be applied."""
        self._awaiting_checkpoint: dict[int, None] = {}
        """The leases whose renewals wait for a checkpoint."""
        self._in_checkpoints: set[int] = set()
        """The leases in the checkpoints that are in flight."""
        self._reserve_checkpoints = 0
        """The checkpoints written since the journal's reserve came into use."""
        self._checkpoints_in_flight = 0
        self._is_expiring = False
        self._changed = trio.Event()
        node.follow(self._on_applied, self._rebuild)

    async def run(self) -> None:
        """Run until cancelled. Store errors propagate and stop the node."""
        self._load_again()  # an earlier run may have failed in the middle of changing the countdown
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_when_leading)
            nursery.start_soon(self._expire_when_leading)
            nursery.start_soon(self._checkpoint_when_leading, nursery)
            nursery.start_soon(self._watch_leadership)

    # For this node's services, and for calls forwarded by other nodes.

    async def times(self, ids: Sequence[int], *, renew: bool, deadline: float) -> list[int] | None:
        """Return a number of seconds for each id. With `renew`, it is the restarted TTL, or 0 for an unknown
        lease; a renewal whose checkpoint is slow to commit gets `PENDING_TTL`. Without `renew`, it is the
        remaining time, or -1. Return None unless this node is the leader throughout. Raises Status at the
        deadline."""
        term = self._node.term
        countdown = await self._countdown_when_loaded(term, deadline)
        if countdown is None:
            return None
        # Confirm leadership first, or another leader may be counting down without this renewal.
        await run_read(self._node.read, Read(read_nothing, confirms_only=True, deadline=deadline))
        if countdown is not self._countdown_of(term):
            return None
        now_ms = self._countdown_time_ms()
        renewed_ms = self._node.cluster_time_ms()
        if not renew:
            return [countdown.remaining_s(lease_id, now_ms) for lease_id in ids]
        ttls = [countdown.renew(lease_id, now_ms) for lease_id in ids]
        if not countdown.has_long_leases:
            return ttls
        if unrecorded_ids := countdown.unrecorded(ids, renewed_ms):
            self._awaiting_checkpoint.update(
                dict.fromkeys(lease_id for lease_id in unrecorded_ids if lease_id not in self._in_checkpoints)
            )
            self._notify()
            with trio.move_on_at(current_time() + CHECKPOINT_WAIT_S):
                while unrecorded_ids and countdown is self._countdown_of(term):
                    await self._changed.wait()
                    unrecorded_ids = countdown.unrecorded(unrecorded_ids, renewed_ms)
        # If the term has changed, the new countdown may have been loaded before the checkpoint was applied.
        if countdown is not self._countdown_of(term):
            return None
        pending_ids = set(unrecorded_ids)
        return [
            PENDING_TTL if lease_id in pending_ids else ttl for lease_id, ttl in zip(ids, ttls, strict=True)
        ]

    def renew_now(self, ids: Sequence[int]) -> None:
        """Restart these countdowns without confirming the leadership. Only for tests that skip time."""
        if (countdown := self._countdown_of(self._term)) is not None:
            for lease_id in ids:
                countdown.renew(lease_id, self._countdown_time_ms())

    @property
    def is_settled(self) -> bool:
        """True if this node counts the leases down, and has revoked all that have run out."""
        countdown = self._countdown_of(self._term)
        if countdown is None or self._is_expiring:
            return False
        due_ms = countdown.due_at_ms()
        return due_ms is None or due_ms > self._countdown_time_ms()

    def _countdown_time_ms(self) -> int:
        """Return the cluster time, plus the time for which it has stood still."""
        return self._node.cluster_time_ms() + self._node.held_time_ms()

    async def _countdown_when_loaded(self, term: int, deadline: float) -> LeaseCountdown | None:
        node = self._node
        with trio.move_on_at(deadline):
            while node.is_leader and node.term == term:
                if (countdown := self._countdown_of(term)) is not None:
                    return countdown
                await self._changed.wait()
        return None

    def _countdown_of(self, term: int) -> LeaseCountdown | None:
        node = self._node
        return self._countdown if node.is_leader and node.term == term == self._term else None

    # Tracking applied entries.

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        node = self._node
        self._log_time_ms = applied.cluster_time_ms
        if self._is_own_noop(entry):
            self._begin_term(entry.term)
        elif applied.lease_changes and self._term == node.term and node.is_leader:
            if self._countdown is None:
                self._buffered_changes += applied.lease_changes
            else:
                self._apply_changes(self._countdown, applied.lease_changes)

    def _rebuild(self, entry: Entry, applied: Applied) -> None:
        if self._is_own_noop(entry):
            self._begin_term(entry.term)
        else:
            self._load_again()

    def _is_own_noop(self, entry: Entry) -> bool:
        return entry.kind is EntryKind.NOOP and self._node.is_leader and entry.term == self._node.term

    def _begin_term(self, term: int) -> None:
        self._term, self._term_began_ms = term, self._log_time_ms
        self._countdown = self._discarded_countdown = None
        self._load_again()

    def _load_again(self) -> None:
        if self._countdown is not None:
            self._discarded_countdown = self._countdown
            self._countdown = None
        self._buffered_changes = []
        self._awaiting_checkpoint = {}
        self._in_checkpoints = set()
        self._load_requests += 1
        self._notify()

    def _apply_changes(self, countdown: LeaseCountdown, changes: Sequence[LeaseChange]) -> None:
        schedule_before = countdown.due_at_ms(), countdown.has_long_leases
        now_ms = self._countdown_time_ms()
        for change in changes:
            countdown.follow(change, now_ms)
        if (countdown.due_at_ms(), countdown.has_long_leases) != schedule_before:
            self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    async def _load_when_leading(self) -> None:
        node = self._node
        while True:
            changed = self._changed
            requests_before_load = self._load_requests
            if self._countdown is not None or not (node.is_leader and node.term == self._term):
                await changed.wait()
                continue
            countdown = await self._load()
            if countdown is not None and requests_before_load == self._load_requests:
                self._apply_changes(countdown, self._buffered_changes)
                self._countdown = countdown
                self._discarded_countdown = None
                self._buffered_changes = []
                self._notify()

    async def _load(self) -> LeaseCountdown | None:
        """Load all leases into a countdown, from a state that includes this term's no-op. Return None on
        failure."""
        loaded: list[tuple[LeaseCountdown, bool]] = []
        machine = self._node.state_machine
        now_ms = self._node.cluster_time_ms()
        held_ms = self._node.held_time_ms()
        discarded = self._discarded_countdown

        def load(reader: Reader, budget: Budget) -> bytes:
            first_checkpoint_ms = machine.first_checkpoint_ms(reader)
            countdown = LeaseCountdown(machine.leases(reader), now_ms, self._grace_ms, first_checkpoint_ms)
            if held_ms:
                countdown.postpone(held_ms)
            if discarded is not None:
                countdown.inherit(discarded)
            loaded.append((countdown, first_checkpoint_ms is not None))
            return b""

        try:
            await run_read(self._node.read, Read(load, cost=Cost.SCAN, internal=True))
        except Status as refused:
            log.warning("the leases could not be read yet", reason=str(refused))
            await trio.sleep(RETRY_S)
            return None
        countdown, has_checkpoint = loaded[0]
        if has_checkpoint:
            self._has_checkpoint = True
        # No lease could be renewed during the load, so add its duration. The difference can be negative,
        # because cluster time may go back in a new term.
        countdown.postpone(max(0, self._countdown_time_ms() - now_ms - held_ms))
        return countdown

    async def _watch_leadership(self) -> None:
        while True:
            changed = self._node.soft_state_changed
            self._notify()
            await changed.wait()

    # Checkpoints.

    async def _checkpoint_when_leading(self, tasks: trio.Nursery) -> None:
        reserve = self._node.reserve
        while True:
            changed = self._changed
            countdown = self._countdown_of(self._term)
            if not reserve.is_in_use:
                self._reserve_checkpoints = 0
            # Checkpoints overlap, so that renewals do not queue behind a slow one. The exception is a
            # checkpoint that is filled up with other leases, since it may cover those renewals too.
            may_overlap = self._awaiting_checkpoint and not self._fills_blocks
            is_busy = self._checkpoints_in_flight >= (CHECKPOINTS_IN_FLIGHT_MAX if may_overlap else 1)
            if countdown is None or not countdown.has_long_leases or is_busy:
                await changed.wait()
            elif not self._awaiting_checkpoint and (wait_ms := self._next_checkpoint_in_ms()) > 0:
                with trio.move_on_after(wait_ms / 1000):
                    await changed.wait()
            elif self._reserve_checkpoints >= RESERVE_CHECKPOINTS_MAX:
                await reserve.wait_for_space()
            else:
                self._checkpoints_in_flight += 1
                tasks.start_soon(
                    self._checkpoint, countdown, self._take_renewals(countdown), self._in_checkpoints
                )

    @property
    def _fills_blocks(self) -> bool:
        """True if a checkpoint is filled up with leases that have not been renewed yet, each of which would
        otherwise need its own checkpoint later."""
        return self._node.reserve.is_in_use or not self._has_checkpoint

    def _take_renewals(self, countdown: LeaseCountdown) -> list[int]:
        lease_ids = list(islice(self._awaiting_checkpoint, COMMANDS_AT_ONCE))
        if self._fills_blocks:
            filler_ids = countdown.any_unrecorded(self._node.cluster_time_ms(), LEASES_PER_BLOCK)
            lease_ids = list(dict.fromkeys(lease_ids + filler_ids))[:LEASES_PER_BLOCK]
        for lease_id in lease_ids:
            self._awaiting_checkpoint.pop(lease_id, None)
        self._in_checkpoints.update(lease_ids)
        return lease_ids

    async def _checkpoint(
        self, countdown: LeaseCountdown, lease_ids: list[int], in_checkpoints: set[int]
    ) -> None:
        """Record the cluster time and these renewals, however long the commit takes."""
        now_ms = self._node.cluster_time_ms()
        try:
            result = await execute(
                self._node, single(Kind.LEASE_CHECKPOINT, b"".join(map(lease_key, lease_ids)))
            )
            if isinstance(result, Refusal) or result.code != OK:
                await trio.sleep(RETRY_S)  # the clients will retry their renewals
            else:
                self._has_checkpoint = True
                if self._node.reserve.is_in_use:
                    self._reserve_checkpoints += 1
                countdown.on_recorded(lease_ids, now_ms)
        finally:
            in_checkpoints.difference_update(lease_ids)
            self._checkpoints_in_flight -= 1
            self._notify()

    def _next_checkpoint_in_ms(self) -> int:
        """Return the time until an empty checkpoint may be due."""
        if self._node.reserve.is_in_use:
            return CHECKPOINT_INTERVAL_MIN_MS
        if not self._has_checkpoint:
            return 0
        led_ms = self._log_time_ms - self._term_began_ms
        interval_ms = min(max(led_ms, CHECKPOINT_INTERVAL_MIN_MS), CHECKPOINT_INTERVAL_MAX_MS)
        return self._log_time_ms + interval_ms - self._node.cluster_time_ms()

    # Expiry.

    async def _expire_when_leading(self) -> None:
        node = self._node
        while True:
            await node.reserve.wait_for_ration()
            changed = self._changed
            countdown = self._countdown_of(self._term)
            due_ms = countdown.due_at_ms() if countdown is not None else None
            if countdown is None or due_ms is None:
                await changed.wait()
                continue
            now_ms = self._countdown_time_ms()
            if due_ms > now_ms:
                with trio.move_on_after((due_ms - now_ms) / 1000):
                    await changed.wait()
                continue
            due_leases = countdown.take_due(now_ms, MAX_EXPIRED_LEASES)
            if due_leases:
                node.reserve.spend_ration()
                await self._expire(countdown, due_leases, self._term)
            else:
                await trio.lowlevel.checkpoint()

    async def _expire(self, countdown: LeaseCountdown, due_leases: Sequence[Lease], term: int) -> None:
        expiry = session_pb2.LeaseExpiry(term=term)
        for lease in due_leases:
            expiry.leases.add(id=lease.id, grant=lease.grant)
        command = single(Kind.LEASE_EXPIRE, expiry.SerializeToString())
        self._is_expiring = True
        try:
            if isinstance(await execute(self._node, command), Refusal):
                with trio.move_on_after(RETRY_S):
                    await self._node.soft_state_changed.wait()
            else:
                log.info("leases expired", count=len(due_leases))
                due_leases = ()  # nothing to put back
        finally:
            self._is_expiring = False
            countdown.put_back(due_leases, self._countdown_time_ms())
