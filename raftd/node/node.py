"""The node: one event loop on the Trio thread that connects Raft, the store and the peers.

A *turn* takes all events that have arrived (messages, ticks, completed writes, proposals, reads), steps Raft,
and dispatches the output: messages to peers, writes to the store's threads, results to callers. Then it
applies committed entries, and answers the reads that have waited for them. Nothing awaits within a turn, so
no lock is needed. A latency-critical event triggers a turn at once, on the task that delivers it
(`_turn_soon`). Events that come in bursts only wake the node's clock, so that one turn handles many.
`raftd.core.ready` specifies which messages must wait for a write.
"""

import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NoReturn, Protocol

import trio

from raftd.core.config import RaftConfig
from raftd.core.messages import Entry, EntryKind, Envelope, Message
from raftd.core.proposal import ChangeInProgress, NotLeader, Overloaded, Proposed
from raftd.core.raft import Raft
from raftd.core.ready import LogRead, Ready, Role, SoftState
from raftd.core.status import FollowerStatus, RaftStatus
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.kv.auth.policy import Policy
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.mvcc.store import View
from raftd.node.applier import Applier
from raftd.node.apply_progress import ApplyProgress
from raftd.node.clocks import ClusterClock, QuorumWatch, TurnClock
from raftd.node.contradictions import Contradictions
from raftd.node.health import Health
from raftd.node.log_replay import LogReplay
from raftd.node.proposals import Proposals, Submission
from raftd.node.read import Read
from raftd.node.read_scheduler import ReadScheduler
from raftd.node.reserve import Reserve
from raftd.node.slow_work import SlowWork
from raftd.node.transfers import Transfers
from raftd.node.write_gates import WriteGates
from raftd.node.writer_link import StartWriter, WriterLink
from raftd.serving.admission.unsent import UnsentBytes
from raftd.shared import log_events
from raftd.shared.limits import RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.tasks import containment
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.waiters import Waiters
from raftd.store import Logged, NeedsWorker, Recovered, Store, Trimmed, WriteJob, is_fatal_store_error

log = get_logger()

REPLICAS_POLL_S: Final = 0.002
QUIET_ELECTION_S: Final = 0.025
"""The loss of a leader is announced only after this delay, unless a new leader is announced first. The tasks
and proxies that an announcement wakes would compete with the election for the processor."""
OnApplied = Callable[[Entry, Applied], None]


class Links(Protocol):
    """Sends messages to peers. A message that cannot be sent now is dropped; Raft retransmits."""

    def send(self, envelopes: Sequence[Envelope]) -> None: ...

    def data_bytes_from(self, member: int) -> int: ...

    def data_bytes_to(self, member: int) -> int: ...


class Node:
    """Owns Raft for the life of the process. All methods are called on the Trio thread and return at once.

    Only this package touches `raft`, because every input to Raft must be followed by a turn that carries out
    the result. The rest of the process goes through the node.
    """

    soft_state_changed: trio.Event
    """Set, and replaced, whenever role, term, leader, health or `is_leaving` changes. For a change that
    leaves no leader, see `QUIET_ELECTION_S`."""
    policy: Policy
    """Users, roles and permissions, as of the last applied entry."""
    applied: list[OnApplied]
    """Callbacks that run on the Trio thread after each entry, or after the last entry of a batch. Register a
    callback that keeps state with `follow`."""
    on_snapshot_needed: Callable[[int], None]
    """Called repeatedly with the leader's id while its log no longer has the entries that this node lacks."""
    leader_changes = 0
    """The number of leaders that this node has seen, itself included."""
    is_leaving = False
    """True once this node is about to stop."""
    is_removed = False
    """True if this node was removed from the cluster."""
    is_expected_elsewhere = False
    """True if this node has bootstrapped its own cluster at the address of another cluster's member
    (`raftd.lifecycle.former_cluster`)."""
    is_watched = False
    """True if there are watchers; entries are then applied as soon as they are committed."""
    _wants_to_leave_rotation = False
    _wants_to_refuse = False
    _awaited_index = 0
    """The last entry that must be applied before a forwarded write can be answered."""
    _settled_term = 0
    """The term of the last applied no-op. Until its own no-op is applied, a leader knows neither the revision
    nor the leases."""
    _nursery: trio.Nursery | None = None
    """None while the node is not running."""
    _poller: Poller | None = None
    _announce_at = math.inf
    """When the loss of the leader is to be announced (`QUIET_ELECTION_S`)."""
    _is_turning = False
    _is_turn_deferred = False
    """True if the poller will run a turn after it has read the remaining sockets."""
    _failure: Exception | None = None
    """The error of a turn, for the node's task to raise once `_has_failed` is set."""

    def __init__(
        self,
        raft_config: RaftConfig,
        recovered: Recovered,
        store: Store,
        start_writer: StartWriter,
        state_machine: StateMachine,
        links: Links,
        seed: random.Random,
        slow_work: SlowWork | None = None,
        unsent: UnsentBytes | None = None,
        name_of: Callable[[int], str] = "{:x}".format,
    ) -> None:
        log_state = recovered.hard_state, recovered.base_index, recovered.base_term, recovered.entries
        self.raft = Raft(raft_config, seed, *log_state, recovered.applied_index)
        self.node_id = raft_config.node_id
        self.name_of = name_of
        self._election_timeout_ticks = raft_config.election_timeout_ticks
        self.state_machine = state_machine
        self._store = store
        self._links = links
        self._log = log.bind(node=f"{raft_config.node_id:x}")
        self.soft_state = SoftState(self.raft.role, self.raft.term, self.raft.leader)
        self.soft_state_changed = trio.Event()

        with store.read() as reader:
            self.tables = ApplyProgress(recovered.applied_index, recovered.base_term, state_machine, reader)
            self._cluster_clock = ClusterClock(state_machine.cluster_time_ms(reader))
            self.policy = state_machine.policy(reader)
        self.gates = WriteGates()
        self.reserve = Reserve(self._cluster_clock)
        self.health = Health(self.raft, raft_config.election_timeout_ticks, self.announce)
        self._contradictions = Contradictions(self.raft, self._log)
        self._transfers = Transfers(self.raft, links.data_bytes_from, links.data_bytes_to)
        self.replay = LogReplay(recovered.entries)
        self._evaluator = Evaluator(
            state_machine.limits, ProposedState(self._applied_view, self._attempt_read), self.policy
        )
        self._clock = TurnClock(raft_config, self._timed_turn)
        self.quorum = QuorumWatch(raft_config)
        self._writer = WriterLink(start_writer, self._turn_soon)
        self.proposals = Proposals(self._evaluator, recovered.applied_index, self.tables.applied_revision)
        slow_work = slow_work or SlowWork()
        self.applier = Applier(
            store,
            state_machine,
            slow_work,
            on_applied=self._on_applied,
            submit_flush=self._writer.flush,
            turn=self._turn_now,
        )
        self.reads = ReadScheduler(
            store, self.applier, self.tables, self._clock.wake, slow_work, unsent or UnsentBytes()
        )
        self.applied = [self._log_if_slow]
        self.rebuilds: dict[OnApplied, OnApplied] = {}
        """For each callback that was registered with `follow`, the function that repairs its state."""

        self.on_snapshot_needed = void
        self._has_failed = trio.Event()
        self._raft_inputs: list[Callable[[], None]] = []
        """Inputs for Raft, queued for the next turn."""
        self._after_results_callbacks: list[Callable[[], None]] = []
        self._log_waiters = Waiters()
        """The tasks that wait for entries to arrive or to be applied."""

    # Methods for the rest of the process.

    def receive(self, sender: int, messages: Sequence[Message]) -> None:
        """Receive messages from a peer, in the order of their stream."""
        is_urgent = self.is_leaving
        for message in messages:
            self._raft_inputs.append(partial(self.raft.step, sender, message))
            is_urgent = is_urgent or not self.raft.can_defer(sender, message)
        if is_urgent:
            self._turn_soon()

    def on_stream_broken(self, peer: int) -> None:
        """Report that the control stream from `peer` has ended: the peer may be down."""
        self._raft_inputs.append(partial(self.raft.on_stream_broken, peer))
        self._clock.wake()

    def on_stream_restored(self, peer: int) -> None:
        """Report a new data stream to `peer`; messages on the old one may have been lost."""
        self._raft_inputs.append(partial(self.raft.on_stream_restored, peer))
        self._clock.wake()

    def admit_peer(self, peer: int) -> None:
        """Accept the messages of a member that has joined in an entry which this node's log still lacks."""
        self.raft.admit(peer)

    def on_peer_ahead(self, index: int) -> None:
        """Report that a peer has applied a membership change at `index`, later than any applied here."""
        self.raft.on_peer_ahead(index)

    def follow(self, on_applied: OnApplied, rebuild: OnApplied | None = None) -> None:
        """Register a callback that maintains state from the applied entries. If `on_applied` fails, `rebuild`
        must repair that state, or else the node stops. By default `on_applied` is simply called again, which
        suits an idempotent callback."""
        self.applied.append(on_applied)
        self.rebuilds[on_applied] = rebuild or on_applied

    def submit(self, submission: Submission) -> None:
        """Submit commands for the log. `done` is called in a later turn, or at once if they are refused."""
        is_first = not self.proposals
        self.proposals.add(submission)
        if is_first:
            self._turn_soon()  # later submissions are batched while this one is in flight
        else:
            self._clock.wake()

    def expedite(self, follower: int) -> None:
        """On the leader: send a follower its next entries at once, because its clients wait for them."""
        self.raft.expedite(follower)

    def apply_through(self, index: int, term: int) -> bool:
        """Report that the leader has committed the entry (index, term), and apply it as soon as possible.
        Return True if it is applied."""
        if index > self.tables.applied_index:
            self._awaited_index = max(self._awaited_index, index)
            if self.raft.learn_commit(index, term):
                self._turn_now()
        return index <= self.tables.applied_index

    async def await_applied(self, index: int, term: int) -> None:
        """Wait until `apply_through` returns True."""
        while not self.apply_through(index, term):
            await self._log_waiters.park()

    def after_results(self, callback: Callable[[], None]) -> bool:
        """Call `callback` once the current turn has delivered its available results. Return False outside a
        turn."""
        if self._is_turning:
            self._after_results_callbacks.append(callback)
        return self._is_turning

    def _run_after_results(self) -> None:
        while self._after_results_callbacks:
            callback = self._after_results_callbacks.pop()
            try:
                callback()
            except Exception as error:
                containment.report("callback", error, function=containment.name_of(callback))

    def withdraw(self, submission: Submission) -> bool:
        """Withdraw a submission. Return True if it was not proposed, and so will never be applied."""
        return self.proposals.withdraw(submission)

    def read(self, *reads: Read[Any]) -> None:
        """Submit reads. `done` is called in a later turn, or at once. A serializable read sees every write
        that this node has answered and, unless applying is slow, all that it knows to be committed."""
        for read in reads:
            if not (read.linearizable or read.internal):
                is_slow = self.applier.is_stalled or self.is_out_of_rotation
                committed_index = 0 if is_slow else self.applier.last_index
                read.min_applied_index = max(read.min_applied_index, self.answered_index, committed_index)
        is_first = not self.reads.pending
        self.reads.add(reads)
        if not self.reads.is_turn_needed:
            return
        if is_first:
            self._turn_soon()  # a lone read need not wait for a batch
        else:
            self._clock.wake()

    def transfer_leadership(self, to: int | None = None) -> None:
        """Transfer leadership (thesis §3.10), by default to the most up-to-date follower."""
        self._raft_inputs.append(lambda: void(self.raft.transfer_leadership(to)))
        self._clock.wake()

    def step_down(self, successor: int) -> None:
        """Stop leading in favour of a member that need not have all entries."""
        self._raft_inputs.append(partial(self.raft.step_down, successor))
        self._clock.wake()

    async def attempt_transfer(self, to: int | None = None) -> None:
        """Ask for a leadership transfer, and return when the soft state changes or a retry is due. Call it in
        a loop: Raft declines while it has no contact with the successor, and aborts a transfer after an
        election timeout."""
        self.transfer_leadership(to)
        with trio.move_on_after(RETRY_S):
            await self.soft_state_changed.wait()

    async def await_replicas(self, index: int, deadline: float) -> None:
        """On the leader: wait until this node and all followers that keep up have the entries through `index`
        on disk, but at most until `deadline`."""
        self._raft_inputs.append(self.raft.send_delayed)
        self._turn_now()
        with trio.move_on_at(deadline):
            # Poll: an event would add a cost to every acknowledgement, for the sake of a rare call.
            while self.raft.is_awaiting_replicas(index):
                await trio.sleep(REPLICAS_POLL_S)
                self._turn_now()  # acknowledgements that the quorum does not need wait for a turn

    def change_members(
        self, payload: bytes, done: Callable[[Proposed | NotLeader | Overloaded | ChangeInProgress], None]
    ) -> None:
        """Propose a MEMBERSHIP entry; `done` gets Raft's answer in a later turn."""
        self._raft_inputs.append(lambda: done(self.raft.change_members(payload)))
        self._clock.wake()

    def leave(self) -> None:
        """Show in the leader table that this node is about to stop."""
        self.is_leaving = True
        self.announce()

    def set_out_of_rotation(self, is_wanted: bool, *, refuses_clients: bool) -> None:
        """Take this member out of rotation, or put it back. The request has no effect while this node is the
        leader."""
        if (is_wanted, refuses_clients) != (self._wants_to_leave_rotation, self._wants_to_refuse):
            self._wants_to_leave_rotation, self._wants_to_refuse = is_wanted, refuses_clients
            self.announce()

    @property
    def is_out_of_rotation(self) -> bool:
        """True while this member is sick, and leaves the work to the others (`raftd.node.health`)."""
        return self._wants_to_leave_rotation and not self.is_leader

    @property
    def refuses_clients(self) -> bool:
        """True while this member is out of rotation, and cannot even pass its clients' calls on to the
        leader."""
        return self.is_expected_elsewhere or (self._wants_to_refuse and not self.is_leader)

    @property
    def out_of_rotation_reason(self) -> str:
        """The reason for being out of rotation, as words that follow "this member"."""
        if self.is_expected_elsewhere:
            return "has bootstrapped its own cluster at the address of another cluster's member"
        return self.health.condition or "was sick"

    @property
    def is_writer_hung(self) -> bool:
        """True if a sync was still hanging when `run` ended."""
        return self._writer.is_hung

    @property
    def has_released_store(self) -> bool:
        """After `run`: True once none of this node's threads uses the store."""
        return not self._writer.is_hung and not self.reads.workers.is_using_store

    @property
    def is_leader(self) -> bool:
        return self.soft_state.role is Role.LEADER

    @property
    def has_wrong_data(self) -> bool:
        """True if this node's tables are known to be wrong: it then answers no clients and proposes no
        commands."""
        return self.reads.has_wrong_data

    @property
    def has_leader(self) -> bool:
        """True if a leader is known."""
        return self.soft_state.leader is not None

    async def wait_change(self) -> None:
        """Wait until role, term, leader, health or `is_leaving` may have changed."""
        await self.soft_state_changed.wait()

    @property
    def is_settled(self) -> bool:
        """True if this node leads and has applied everything that earlier leaders wrote."""
        return self.is_leader and self._settled_term == self.soft_state.term

    @property
    def answered_index(self) -> int:
        """The last entry whose results may have been sent to a client. It may not be applied yet."""
        return self.proposals.answered_index

    @property
    def revision(self) -> int:
        """The store's revision after `answered_index`."""
        return self.proposals.answered_revision

    @property
    def is_running(self) -> bool:
        return self._writer.is_started

    @property
    def turned_at(self) -> float:
        """The time of the last turn on Trio's clock, accurate to a tick. Valid once the node `is_running`."""
        return self._clock.ticked_at

    def cluster_time_ms(self) -> int:
        """Return the cluster time. Valid only while `is_settled`."""
        return self._cluster_clock.now_ms()

    def held_time_ms(self) -> int:
        """Return how long the cluster time has stood still for lack of space."""
        return self._cluster_clock.held_ms()

    def advance_cluster_time(self, by_ms: int) -> None:
        """Make the cluster time jump, for tests that would otherwise wait for leases to expire. Only
        effective on the leader."""
        self._cluster_clock.advance(by_ms)
        self.announce()  # wakes the tasks that wait for a cluster time

    # Raft's current state. By contrast, `soft_state` has the role, term and leader as of the last turn.

    @property
    def term(self) -> int:
        return self.raft.term

    @property
    def commit_index(self) -> int:
        return self.raft.commit_index

    @property
    def commit_term(self) -> int:
        return self.raft.commit_term

    @property
    def last_index(self) -> int:
        """The last entry of this node's log, which may be neither durable nor committed."""
        return self.raft.last_index

    @property
    def voters(self) -> tuple[int, ...]:
        """The voters according to the last membership in the log, which need not be applied."""
        return self.raft.voters

    @property
    def is_learner(self) -> bool:
        return self.node_id not in self.raft.voters

    @property
    def members_changed_at(self) -> int:
        """The index of the entry that `voters` come from; 0 if it was applied before startup."""
        return self.raft.members_changed_at

    @property
    def contradictions(self) -> Sequence[str]:
        """The kinds of message received so far that prove that some member is faulty, but not which
        member."""
        return self.raft.contradictions

    @property
    def log_writes(self) -> tuple[int, int]:
        """How many writes of the log have begun, and how many of them are durable."""
        return self._writer.log_writes

    def raft_status(self) -> RaftStatus:
        """Return a snapshot of Raft's state, with each follower's progress if this node leads."""
        return self.raft.status()

    def is_in_contact(self, follower: FollowerStatus) -> bool:
        """True if a follower has answered this leader within an election timeout."""
        return follower.ticks_since_contact < self._election_timeout_ticks

    # The loop.

    async def run(self) -> NoReturn:
        """Run turns until cancelled. Raises the error that stopped the writer; after `Fenced`, a disk
        failure, this node must not restart."""
        self._poller = Poller.get()
        self._clock.start()
        self._cluster_clock.start()
        self.health.start()
        self.quorum.note(has_leader=self.has_leader)
        self._writer.start()
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self.reads.run)
                self._nursery.start_soon(self.applier.run)
                self._nursery.start_soon(self._clock.timer.run)
                await self._has_failed.wait()
                assert self._failure is not None, "it is set first"
                raise self._failure
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                has_applier_closed = await self.applier.close()
                await self._writer.close()
                self._writer.is_hung |= not has_applier_closed

    def _turn_soon(self) -> None:
        """Run a turn now, unless more sockets are about to be read. In that case one later turn serves them
        all, which halves the turns of a busy node and saves it a tenth of its work."""
        if not self._is_turn_deferred:
            self._is_turn_deferred = self._poller is not None and self._poller.defer_if_busy(
                self._run_deferred_turn
            )
            if not self._is_turn_deferred:
                self._turn_now()

    def _run_deferred_turn(self) -> None:
        self._is_turn_deferred = False
        self._turn_now()

    def _timed_turn(self) -> None:
        self._turn_now(is_timed=True)

    def _turn_now(self, *, is_timed: bool = False) -> None:
        """Run a turn on the current task, or schedule one if a turn is running.

        A turn calls back into services, which may submit more work. Turns must not nest, so such work only
        wakes the node's clock.

        The current task may be serving a client or a peer, and must not be handed an error from the turn. The
        error is kept in `_failure`, no further turn runs, and the node's own task raises it.
        """
        if self._is_turning:
            self._clock.wake()
            return
        if self._nursery is None or self._failure is not None:
            return
        self._is_turning = True
        try:
            if is_timed:
                self._begin_slices(self._nursery)
            self._turn(self._nursery)
            self._run_after_results()
        except Exception as error:
            self._failure = error
            self._has_failed.set()
        self._is_turning = False
        due_at = min(self.reads.next_due_at(), self.applier.next_due_at(), self._announce_at)
        self._clock.on_turn_ended(self.raft.ticks_until_due(), due_at)

    def _begin_slices(self, nursery: trio.Nursery) -> None:
        """Begin new slices of entries and reads, and do periodic work. This runs only in timed turns, when
        the event loop has served its other work."""
        if current_time() >= self._announce_at:
            self.announce()
        self.applier.begin_slice()
        self.applier.page_cache.warm_up_or_warn(nursery)
        self.reads.begin_slice()

    def _turn(self, nursery: trio.Nursery) -> None:
        """Process everything that has happened since the last turn. The order matters:

        1. Completions from other threads come first, so that the rest of the turn works with what is durable
           and applied by now.
        2. Messages come before timers. A heartbeat that has already arrived must reset the election timer
           before that timer is checked.
        3. Proposals and read rounds follow, when the node's role is up to date, and before Raft's output is
           taken, so that they leave in this turn.
        4. Applying comes after that output, because neither the peers nor the clients of evaluated writes
           wait for it.
        5. Last, the writer and Raft learn whether anybody waits for them. A log write that nobody waits for
           does not wake this thread, and the leader may delay the entries of a follower that neither the
           quorum nor a reader needs.
        """
        writer = self._writer
        self._take_reports()
        self.applier.report_results()
        self._step_raft()
        if self.proposals.waiting and not (self.has_wrong_data and self.raft.role is Role.LEADER):
            self.proposals.propose(self.raft, self.cluster_time_ms())
            while self._evaluator.bugs:
                bug = self._evaluator.bugs.pop()
                self._log.error("a command could not be evaluated on the leader", exception=bug)
        if self.reads.pending:
            self.reads.expire()
            self.reads.begin_round(self.raft)
        while self.raft.has_ready():
            self._act_on(self.raft.ready(), nursery)
            if self.reads.pending:  # reads that arrived during a round that has just ended
                self.reads.begin_round(self.raft)
        self._apply_and_read()
        writer.is_log_awaited = self.raft.is_awaiting_own_disk()
        if self.soft_state.role is not Role.LEADER:
            self.raft.set_awaited(self._is_more_awaited() or bool(self.proposals))
        if writer.has_awaited_reports:
            self._clock.wake()

    def _step_raft(self) -> None:
        """Give Raft the inputs that have arrived, and the time that has passed."""
        ticks = self._clock.take_elapsed_ticks()
        # A leader's inputs may have been waiting since its last turn (`Raft.can_defer`), so its clock
        # advances after them. Any other node's inputs are new, so its clock advances first: a backdated
        # heartbeat would shorten the election timeout, and a backdated PreVote would seem premature.
        ticks_after_inputs = ticks if self.is_leader else 0
        if ticks > ticks_after_inputs:
            self.raft.advance_clock(ticks)
        inputs, self._raft_inputs = self._raft_inputs, []
        for give_input in inputs:
            give_input()
        if self.raft.may_have_contradiction:
            self._contradictions.heed()
        if ticks:
            self.raft.advance_clock(ticks_after_inputs)
            if self.raft.is_tick_due:
                self._transfers.sample()
                self.raft.tick(0)

    def _apply_and_read(self) -> None:
        applied_index = self.tables.applied_index
        self.applier.step(
            is_awaited=self._is_more_awaited(), is_flush_requested=self.tables.is_flush_requested
        )
        if self.reads.pending:
            self.reads.dispatch()
            if not self.has_leader and self.quorum.is_lost and self.tables.applied_index == self.commit_index:
                self.reads.refuse_unreachable()
        # Raft bounds the unapplied entries, so it may now take more proposals or hand out more entries.
        if self.tables.applied_index > applied_index and (self.proposals.waiting or self.raft.has_ready()):
            self._clock.wake()

    def _is_more_awaited(self) -> bool:
        """Return True if somebody waits for an entry to be applied."""
        return (
            self.proposals.has_waiters_after(self.tables.applied_index)
            or self._awaited_index > self.tables.applied_index
            or self.reads.pending > 0
            or self.is_watched
            or (self.is_leader and not self.is_settled)
        )

    def _act_on(self, ready: Ready, nursery: trio.Nursery) -> None:
        """Carry out a `Ready`, in the order that `raftd.core.ready` requires.

        A new role is announced first, so that the callbacks below see it. `messages` leave before the log
        write begins, which lets the followers' disks work while the leader's does. `messages_after_write` are
        promises about this node's disk, such as votes and acknowledgements. They wait for this Ready's write
        or, if it has none, for the last write in flight. If they were sent earlier, they could commit an
        entry that a crash then loses.
        """
        if ready.soft_state is not None:
            self._change_soft_state(ready.soft_state)
        if ready.committed:
            self.applier.add(ready.committed)
            for entry in ready.committed:
                self.proposals.on_committed(entry)
            self._run_after_results()  # reply first: clients do not need to wait for what follows
        if ready.entries:
            self._log_waiters.unpark_all()
        if ready.messages:
            self._links.send(ready.messages)
        if ready.hard_state is not None or ready.entries:
            self._writer.write_log(WriteJob(ready.hard_state, ready.entries), ready.messages_after_write)
        elif ready.messages_after_write:
            self._links.send(self._writer.hold(ready.messages_after_write))
        for state in ready.reads:
            self.reads.on_round_ended(state)
        for log_read in ready.log_reads:
            nursery.start_soon(self._load_log, log_read)
        if ready.snapshot_from is not None:
            self.on_snapshot_needed(ready.snapshot_from)

    def _take_reports(self) -> None:
        for report in self._writer.take_reports():
            if isinstance(report, Logged):
                write = self._writer.take_logged()
                self._links.send(write.messages)
                self.raft.on_written(write.last_index, write.last_term)
            else:
                self.tables.flushed_index = report.applied_index
                self.applier.on_flushed()

    def _applied_view(self) -> View | None:
        """Return the applied state, unless the event loop cannot read it now without blocking."""
        applier = self.applier
        return self.state_machine.view(applier.tables) if applier.is_readable else None

    def _attempt_read(self, rows_max: int, work: Callable[[], None]) -> int | None:
        """Run a read on the event loop. Return the number of rows that it touched, or None if it needs a
        worker."""
        try:
            self.applier.tables.attempt(rows_max, work)
        except NeedsWorker:
            return None
        return self.applier.tables.rows_touched

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        """Tell the rest of the node that an entry, or the batch that ends with it, has been applied.

        The node's own state is updated first, because the callbacks in `self.applied` read it. The callbacks
        in turn run before the entry's deferred commands are answered. So when a client is granted a lease,
        for example, the lease's countdown already exists. A callback that fails does not stop the node,
        unless the store has failed, or the callback's state cannot be rebuilt.
        """
        self.tables.on_applied(entry, applied)
        if self.replay.is_pending:
            self.replay.on_applied(entry)
        self._log_waiters.unpark_all()
        if applied.policy is not None and applied.policy is not self.policy:
            self.policy = applied.policy
            self.tables.request_flush(entry.index)  # see `LogReplay`
        if entry.kind is EntryKind.COMMANDS:
            self._cluster_clock.on_applied(applied.cluster_time_ms)
        elif entry.kind is EntryKind.NOOP:
            self._settled_term = entry.term
            if self.is_leader:
                self._cluster_clock.on_noop_applied()
                if entry.term == self.soft_state.term:
                    self._evaluator.on_elected()
        for bug in applied.bugs:
            self._log.error("a command failed unexpectedly", index=entry.index, exception=bug)
        for callback in self.applied:
            try:
                callback(entry, applied)
            except Exception as error:
                if is_fatal_store_error(error):
                    raise
                containment.report("callback", error, function=containment.name_of(callback))
                if callback in self.rebuilds:
                    self.rebuilds[callback](entry, applied)
        self.proposals.on_applied(entry, applied, is_trusted=not self.has_wrong_data)
        self.raft.on_applied(entry.index)

    def _log_if_slow(self, entry: Entry, applied: Applied) -> None:
        self.reads.slow_work.on_applied(entry, self.policy)

    async def _load_log(self, log_read: LogRead) -> None:
        load = partial(self._store.load_entries, log_read.first_index, log_read.max_bytes)
        try:
            raft_input = partial(
                self.raft.on_log_loaded, log_read.follower, *await trio.to_thread.run_sync(load)
            )
        except Trimmed as trimmed:
            raft_input = partial(
                self.raft.on_log_trimmed, log_read.follower, trimmed.base_index, trimmed.base_term
            )
        self._raft_inputs.append(raft_input)
        self._clock.wake()

    def _change_soft_state(self, soft_state: SoftState) -> None:
        previous, self.soft_state = self.soft_state, soft_state
        if (soft_state.role, soft_state.term) != (previous.role, previous.term):
            self._evaluator.on_step_down()
            self._cluster_clock.on_step_down()
            if soft_state.role is Role.LEADER:
                self._cluster_clock.on_elected()
        self.quorum.note(has_leader=self.has_leader)
        if soft_state.leader not in (None, previous.leader):
            self.leader_changes += 1
        if self.has_leader:
            self.announce()
        else:
            self._announce_at = min(self._announce_at, current_time() + QUIET_ELECTION_S)
        has_resigned = previous.role is Role.LEADER and soft_state.role is not Role.LEADER
        self._log.info(
            log_events.ROLE_CHANGED if soft_state.role is not previous.role else log_events.LEADER_CHANGED,
            role=soft_state.role.value,
            term=soft_state.term,
            leader=f"{soft_state.leader:x}" if soft_state.leader is not None else None,
            leader_name=self.name_of(soft_state.leader) if soft_state.leader is not None else None,
            **({"reason": self.raft.resignation} if has_resigned else {}),
        )

    def announce(self) -> None:
        """Notify everything that follows this node's state, such as the leader table, of a change."""
        self._announce_at = math.inf
        changed, self.soft_state_changed = self.soft_state_changed, trio.Event()
        changed.set()


def void(_: object) -> None:
    """Discard a value, for callbacks that must return None."""
