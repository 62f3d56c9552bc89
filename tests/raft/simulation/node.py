"""Does for the core what `raftd.node.node` does, without Trio: takes each Ready, writes, sends, applies,
serves reads.

Each public method is one event of a history and one command of a golden script. It must not decide when
anything happens: the simulation's event loop or a script does.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from typing import Protocol

from raftd.core.config import RaftConfig
from raftd.core.members import Members
from raftd.core.messages import Entry, EntryKind, Envelope, HardState, Message
from raftd.core.proposal import Proposed
from raftd.core.raft import Raft
from raftd.core.ready import LogRead, ReadState, Ready
from tests.raft.simulation.checker import Checker, digest_after, require
from tests.raft.simulation.disk import Disk, Job, Snapshot
from tests.raft.simulation.members import Membership, read_members

MakeRaft = Callable[[RaftConfig, Random, HardState, int, int, Sequence[Entry], int], Raft]


class Surroundings(Protocol):
    """Where a node's effects go: the simulation or a script."""

    def send(self, sender: Node, envelope: Envelope) -> None: ...
    def wants_log(self, node: Node, log_read: LogRead) -> None: ...
    def took(self, node: Node, ready: Ready) -> None: ...
    def applied(self, node: Node, entry: Entry) -> None: ...
    def read_done(self, node: Node, token: int, index: int | None) -> None: ...


class Node:
    """One process and its disk. Invariant: `applied_index` ≥ `disk.applied_index`; both name a committed
    prefix."""

    def __init__(
        self,
        config: RaftConfig,
        seed: str,
        make_raft: MakeRaft,
        disk: Disk,
        checker: Checker,
        surroundings: Surroundings,
        bootstrap: Sequence[Entry],
    ) -> None:
        """`config` names the voters of the cluster's start. Any other node can only start from a snapshot
        that names it."""
        self.node_id = config.node_id
        self.config = config
        self.disk = disk
        self.disk.membership = self.membership = Membership(Members(config.voters))
        self.starts = 0
        self.applied_index = 0
        self.digest = 0
        self._seed = seed
        self._make_raft = make_raft
        self._checker = checker
        self._surroundings = surroundings
        self._raft: Raft | None = None
        self._waiting_reads: list[ReadState] = []
        self._fetched: Snapshot | None = None
        self._admitted: set[int] = set()
        if bootstrap:
            self.disk.hard_state = HardState(term=bootstrap[-1].term, voted_for=None)
            self.disk.log.extend(bootstrap)
            self.disk.applied_index = len(bootstrap)
            self.disk.applied_digest = checker.digests[len(bootstrap)]

    def __str__(self) -> str:
        return f"n{self.node_id}"

    @property
    def is_up(self) -> bool:
        return self._raft is not None

    @property
    def core(self) -> Raft:
        assert self._raft is not None, f"{self} is down"
        return self._raft

    def state(self) -> str:
        """Where this node stands, for a report."""
        if self._raft is None:
            return f"{self} down"
        raft = self._raft
        return (
            f"{self} {raft.role.value} term {raft.term} leader {raft.leader} last {raft.last_index} "
            f"commit {raft.commit_index} applied {self.applied_index}"
        )

    def start(self, base_index: int = 0) -> None:
        """Comes up from its disk; the core's window of the log begins after `base_index`."""
        disk = self.disk
        base_index = max(disk.base_index, min(base_index, disk.applied_index))
        self.applied_index = disk.applied_index
        self.digest = disk.applied_digest
        self.membership = disk.membership
        voters, learners = self.membership.members
        self._admitted.clear()
        self._raft = self._make_raft(
            replace(self.config, voters=voters, learners=learners),
            Random(f"{self._seed}/{self.node_id}/{self.starts}"),
            disk.hard_state,
            base_index,
            disk.term_at(base_index),
            disk.entries_after(base_index),
            disk.applied_index,
        )
        self.starts += 1
        self._checker.started(self)

    def crash(self) -> bool:
        """Loses all that the disk had not synced; True when that was a write."""
        self._raft = None
        self._fetched = None
        self._waiting_reads.clear()
        return self.disk.crash()

    def fetch(self, source: Node) -> None:
        """Copies the state that `source` has on disk now. It serves nothing before `install`."""
        self._fetched = source.disk.snapshot()

    def install(self) -> bool:
        """Ends this process, and leaves the state that was fetched on its disk; False, and nothing is done,
        if the disk has come as far by itself."""
        snapshot = self._fetched
        assert snapshot is not None, f"{self} has fetched nothing"
        if len(snapshot.log) <= self.disk.applied_index:
            return False
        self.crash()
        log, applied_index = list(self.disk.log), self.disk.applied_index
        self.disk.install(snapshot)
        self._checker.installed(self, log, applied_index)
        return True

    def tick(self, ticks: int) -> None:
        self.core.tick(ticks)
        self._checker.ticked(self, ticks)

    def receive(self, sender: int, message: Message) -> None:
        self.core.step(sender, message)
        self._checker.heard(self, sender)

    def propose(self, payload: bytes) -> tuple[int, int] | None:
        """(index, term) of the new entry; None when refused."""
        answer = self.core.propose(payload)
        self._checker.stepped(self)
        return (answer.index, answer.term) if isinstance(answer, Proposed) else None

    def change(self, payload: bytes) -> tuple[int, int] | None:
        """(index, term) of the entry that names the new members; None when refused."""
        self._checker.changes(self)
        answer = self.core.change_members(payload)
        self._checker.stepped(self)
        if not isinstance(answer, Proposed):
            return None
        self._checker.changed(self, read_members(payload))
        return answer.index, answer.term

    def admit(self, peer: int) -> bool:
        """Hears a member that no entry here names yet; False if it does so already."""
        if peer in self._admitted:
            return False
        self._admitted.add(peer)
        self.core.admit(peer)
        return True

    def read(self, token: int) -> None:
        self.core.read_index(token)
        self._checker.stepped(self)

    def lose_stream(self, peer: int) -> None:
        self.core.on_stream_broken(peer)
        self._checker.stepped(self)

    def restore_stream(self, peer: int) -> None:
        self.core.on_stream_restored(peer)
        self._checker.stepped(self)

    def transfer(self, to: int | None) -> bool:
        accepted = self.core.transfer_leadership(to)
        self._checker.stepped(self)
        return accepted

    def load_log(self, log_read: LogRead) -> None:
        """Answers a LogRead from what is durable, as the store's read transaction does."""
        disk, log = self.disk, self.disk.log
        first_index = log_read.first_index
        require(0 < first_index <= len(log), "LogRead", self, "asks for", first_index, "of durable", len(log))
        if first_index <= disk.base_index:
            self.core.on_log_trimmed(log_read.follower, disk.base_index, disk.term_at(disk.base_index))
            self._checker.stepped(self)
            return
        entries: list[Entry] = []
        size = 0
        for entry in disk.entries_after(first_index - 1):
            size += len(entry.payload)
            if entries and size > log_read.max_bytes:
                break
            entries.append(entry)
        self.core.on_log_loaded(log_read.follower, disk.term_at(first_index - 1), entries)
        self._checker.stepped(self)

    def turn(self) -> bool:
        """Takes one Ready and starts all it asks for; False when there was none."""
        raft = self.core
        if not raft.has_ready():
            return False
        ready = raft.ready()
        self._checker.turned(self, ready)
        self._surroundings.took(self, ready)
        for envelope in ready.messages:
            self._depart(envelope)
        after = ready.messages_after_write
        if ready.hard_state is not None or ready.entries:
            self.disk.queued.append(Job(ready.hard_state, ready.entries, ready.committed, after))
        else:
            if ready.committed:
                self.disk.queued.append(Job(None, [], ready.committed, []))
            if after:
                unsynced = self.disk.last_unsynced()
                if unsynced is not None:
                    unsynced.after.extend(after)
                else:
                    for envelope in after:
                        self._depart(envelope)
        for log_read in ready.log_reads:
            self._surroundings.wants_log(self, log_read)
        if ready.reads:
            self._waiting_reads.extend(ready.reads)
            self._serve_reads()
        return True

    def write(self) -> None:
        """The writer takes all queued jobs into its transaction: what they apply is visible at once."""
        for job in self.disk.start_pass():
            for entry in job.committed:
                self.digest = digest_after(self.digest, entry)
                self.applied_index = entry.index
                if entry.kind is EntryKind.MEMBERSHIP:
                    self.membership = self.membership.after((entry,))
                self._checker.applied(self, entry, self.digest)
                self._surroundings.applied(self, entry)
            if job.committed:
                self.core.on_applied(self.applied_index)
                self._checker.stepped(self)
        if self._waiting_reads:
            self._serve_reads()

    def sync(self) -> None:
        """The writer's transaction is durable: what waited for it leaves."""
        raft = self.core
        for job in self.disk.sync(self.applied_index, self.digest):
            for envelope in job.after:
                self._depart(envelope)
            if job.entries:
                raft.on_written(job.entries[-1].index, job.entries[-1].term)
                self._checker.stepped(self)
            elif job.hard_state is not None:
                raft.on_written(0, 0)
                self._checker.stepped(self)

    def _depart(self, envelope: Envelope) -> None:
        self._checker.departs(self, envelope)
        self._surroundings.send(self, envelope)

    def _serve_reads(self) -> None:
        waiting = []
        for read in self._waiting_reads:
            if read.index is not None and read.index > self.applied_index:
                waiting.append(read)
            else:
                self._surroundings.read_done(self, read.token, read.index)
        self._waiting_reads = waiting
