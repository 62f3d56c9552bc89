"""Measures the age of this member's oldest unfinished work, and identifies what that work is waiting for.

Time is counted in samples, so time during which the process was paused does not count.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from raftd.duties.health.rule import RECENT_S
from raftd.node.health import HealthCondition, Work
from raftd.node.node import Node
from raftd.node.transfers import PROGRESS_BYTES
from raftd.peers.links import PeerLinks
from raftd.serving.backlog import Backlog
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.pb.peer_pb2 import LeadersView
from raftd.shared.transport.client.path_probe import PROBE_BYTES
from raftd.store import FlushJob

SAMPLE_S: Final = 0.2
MEMORY_S: Final = 5.0
"""The window for the majority's longest wait. It is long because disks that are all saturated take turns at
stalling."""
UPLOAD_BYTES_PER_S: Final = 64_000
"""A forwarded write begins to age only after the time that a link of this speed would need to carry it. The
allowance is needed because no other member has the same work for comparison."""

_LAG_KINDS: Final = (Work.ENTRIES, Work.COMMIT)
"""These kinds of work arrive whether or not a member serves clients. So a member that has caught up on them
counts as healthy at once."""
_DISK_CONDITIONS: Final = {Work.SYNC: HealthCondition.SLOW_DISK, Work.FLUSH: HealthCondition.STUCK_FLUSH}


class Waits:
    """Call `sample` every `SAMPLE_S`."""

    def __init__(self, node: Node, links: PeerLinks, wait_limit_s: float) -> None:
        self.now = 0.0
        self.cause = HealthCondition.LAGGING
        """What the last long wait was for."""
        self.stalled: list[Work] = []
        """The kinds of work that are waiting for the path to the leader, while no bytes are getting through
        for them."""
        self._node = node
        self._links = links
        self._wait_limit_s = wait_limit_s
        self._age_history: deque[dict[Work, float]] = deque([{}], round(MEMORY_S / SAMPLE_S))
        """The ages at each sample, newest first."""
        self._recent_ages: deque[dict[Work, float]] = deque([{}], round(RECENT_S / SAMPLE_S))
        """Like `_age_history`, but only for `RECENT_S`, and without any lag that this member has since made
        up."""
        self._backlogs: defaultdict[Work, Backlog] = defaultdict(Backlog)
        self._flush_step: tuple[FlushJob, int] | None = None
        self._flush_since = 0.0
        self._forwarded_since: float | None = None
        self._confirmation_scope = trio.CancelScope()
        self._path_progress: dict[Work, tuple[int, float]] = {}
        """For each kind of work that uses the path to the leader: the connection's byte count when it last
        grew, and the time of that sample."""

    @property
    def recent_ms(self) -> int:
        """The highest age that still counts against this member."""
        return _longest_ms(self._recent_ages)

    @property
    def longest_ms(self) -> int:
        """The highest age that any work has reached within `MEMORY_S`."""
        return _longest_ms(self._age_history)

    def on_new_leader(self, *, is_to_blame: bool) -> None:
        """Drop the work that depended on the former leader. Unless this member `is_to_blame` for those waits,
        also forget them: the former leader caused them, and they must not raise the limit by which it is
        judged now."""
        self._drop_forwarded()
        self._backlogs.pop(Work.ENTRIES, None)
        if not is_to_blame:
            _forget((*_LAG_KINDS, Work.FORWARDED), (*self._age_history, *self._recent_ages))

    def _drop_forwarded(self) -> None:
        self._confirmation_scope.cancel()
        self._forwarded_since = None

    def sample(self, view: LeadersView | None, tasks: trio.Nursery) -> None:
        """Measure the age of each kind of work. `view` is the current leader's view, if this node follows a
        leader."""
        self.now += SAMPLE_S
        node = self._node
        leader = node.soft_state.leader or 0
        committed = max(node.commit_index, view.commit_index if view else 0)
        ages = {
            Work.SYNC: self._age_s(Work.SYNC, *node.log_writes),
            Work.FLUSH: self._flush_age_s(),
            Work.COMMIT: self._age_s(Work.COMMIT, committed, node.tables.applied_index),
        }
        if view is not None:
            ages[Work.ENTRIES] = self._entries_age_s(view)
            ages[Work.FORWARDED] = self._forwarded_age_s(leader, tasks)
        elif not leader:  # the writes now wait for an election, and not for this member's path
            self._drop_forwarded()
        ages = node.health.ages_s = {work: round(age_s, 3) for work, age_s in ages.items() if age_s > 0}
        self._age_history.appendleft(dict(ages))
        if view is not None and all(ages.get(work, 0.0) <= SAMPLE_S for work in _LAG_KINDS):
            _forget(_LAG_KINDS, self._recent_ages)
        self._recent_ages.appendleft(dict(ages))
        self._detect_stall(ages, leader)
        self._name_cause(ages)

    def _age_s(self, work: Work, begun: int, finished: int) -> float:
        self._backlogs[work].reach(begun, self.now)
        return self._backlogs[work].age_s(finished, self.now)

    def _flush_age_s(self) -> float:
        """Return the age of the current step of an urgent flush. A whole flush may legitimately take long, so
        each step counts as a separate piece of work."""
        flush = self._node.applier.flush
        previous_step = self._flush_step
        self._flush_step = (flush, flush.steps) if flush is not None and flush.is_urgent else None
        if previous_step is None or previous_step != self._flush_step:
            self._flush_since = self.now
        return self.now - self._flush_since

    def _entries_age_s(self, view: LeadersView) -> float:
        if not view.last_index:  # this member needs a snapshot instead of entries
            self._backlogs.pop(Work.ENTRIES, None)
        status = self._node.raft_status()
        received = status.last_index if status.last_term == status.term else status.commit_index
        return self._age_s(Work.ENTRIES, view.last_index, received)

    def _forwarded_age_s(self, leader: int, tasks: trio.Nursery) -> float:
        """Return how long a forwarded write has been on its way to the leader. The wait for its commit does
        not count, because that depends on the other members."""
        if self._forwarded_since is None:
            sizes = [writes.size / len(writes) for writes in self._node.health.forwarding if len(writes)]
            if not sizes and self._links.can_forward_to(leader):
                return 0.0
            upload_s = min(max(sizes, default=0) / UPLOAD_BYTES_PER_S, REQUEST_TIMEOUT_S)
            self._forwarded_since = self.now + upload_s // SAMPLE_S * SAMPLE_S
            self._confirmation_scope = trio.CancelScope()
            tasks.start_soon(self._confirm_arrival, leader, self._confirmation_scope)
        return self.now - self._forwarded_since

    async def _confirm_arrival(self, leader: int, scope: trio.CancelScope) -> None:
        """Send an echo request behind the forwarded writes; its reply proves that they have arrived. If the
        connection breaks, the writes count as undelivered, even after their callers have given up. The next
        connection must then carry a large echo in their place."""
        size_bytes = 0
        with scope:
            while True:
                with suppress(Status):
                    await self._links.echo(leader, size_bytes)
                    self._forwarded_since = None
                    return
                size_bytes = PROBE_BYTES
                await trio.sleep(SAMPLE_S)

    def _detect_stall(self, ages: dict[Work, float], leader: int) -> None:
        """Update `stalled`."""
        # While this node's disk or tables are behind, flow control holds entries back, so the path is not to
        # blame.
        is_held_back = Work.SYNC in ages or self._node.applier.is_stalled
        byte_counters = {
            Work.ENTRIES: self._links.data_bytes_from,
            Work.FORWARDED: self._links.forwarded_bytes,
        }
        for work, bytes_of in byte_counters.items():
            if work not in ages or (work is Work.ENTRIES and is_held_back):
                self._path_progress.pop(work, None)
                continue
            total_bytes = bytes_of(leader)
            previous_total, since = self._path_progress.get(work, (total_bytes, self.now - SAMPLE_S))
            has_moved = total_bytes >= previous_total + PROGRESS_BYTES
            # A new connection counts from 0.
            self._path_progress[work] = (
                (total_bytes, self.now) if has_moved else (min(previous_total, total_bytes), since)
            )
        stalled_before = self.now - self._wait_limit_s + SAMPLE_S / 2
        self.stalled = [
            work for work, (_, moved_at) in self._path_progress.items() if moved_at < stalled_before
        ]

    def _name_cause(self, ages: dict[Work, float]) -> None:
        """Update `cause`. A slow disk takes precedence, because it holds up the other work too."""
        if (oldest_s := max(ages.values(), default=0.0)) >= self._wait_limit_s:
            disk_conditions = (
                condition
                for work, condition in _DISK_CONDITIONS.items()
                if ages.get(work, 0.0) >= oldest_s / 2
            )
            self.cause = next(
                disk_conditions, HealthCondition.BROKEN_PATH if self.stalled else HealthCondition.LAGGING
            )


def _longest_ms(samples: Iterable[dict[Work, float]]) -> int:
    return round(1000 * max((max(ages.values()) for ages in samples if ages), default=0.0))


def _forget(kinds: Sequence[Work], samples: Iterable[dict[Work, float]]) -> None:
    for ages in filter(None, samples):
        for work in kinds:
            ages.pop(work, None)
