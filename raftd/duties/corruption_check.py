"""Finds members whose data silently differ from the others', and gives them those of the others.

The leader asks all voters for etcd's HashKV at one revision. A member that differs from a majority, or finds
a damaged record, gets the alarm CORRUPT, answers no reads any more, fetches the leader's tables and starts
anew with them. It votes and replicates meanwhile, for its log is not concerned. If members differ and no
majority agrees, nobody knows which data are right: then all that were compared get the alarm, and the cluster
takes no writes.

A member may also find by itself that it has diverged, when a log entry does not fit its tables
(`raftd.duties.alarms`). Its hash then does not count, and it is repaired in the same way if it is behind.
"""

import math
import random
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import trio

from raftd import config
from raftd.backup.snapshot_writer import write_snapshot
from raftd.core.quorum import majority
from raftd.duties.alarms import NO_SUCH_CALL, Alarms
from raftd.kv.mvcc.hashes import HistoryHash, KeyValueHash
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Cost, Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.pb.peer_pb2 import AGREES, DIFFERS, UNDECIDED, Verdict
from raftd.snapshots.compact_copy import check_room
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import CorruptRecord, Store
from raftd.store.files.directory import REPLACED_FILE, sync_data

log = get_logger()

Sum = tuple[int, int]
"""The compacted revision, and the hash, which depends on it."""
_DAMAGED: Final[Sum] = (0, -1)
"""Stands for the sum of a member that has a damaged record."""


class CorruptionCheck:
    """Runs on every node; only the leader compares, every `interval_s` seconds, or never if that is 0.

    It does so earlier when a member has come back: if several have, with older copies of their data, their
    log may fit the others' although its content differs."""

    def __init__(
        self,
        node: Node,
        links: PeerLinks,
        alarms: Alarms,
        fetcher: SnapshotFetcher,
        store: Store,
        interval_s: float,
    ) -> None:
        self._node = node
        self._links = links
        self._alarms = alarms
        self._fetcher = fetcher
        self._store = store
        self._interval_s = interval_s
        self._hashing = trio.Lock()
        self._has_damage = False
        self._is_saved = False
        node.reads.on_corruption = self._damage_found

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._mend)
            if self._interval_s:
                nursery.start_soon(self._compare_regularly)

    async def _compare_regularly(self) -> None:
        compared_at, arrivals = trio.current_time(), 0
        while True:
            await trio.sleep(min(self._interval_s, config.COMPARED_AGAIN_S))
            has_returned = self._links.arrivals > arrivals
            interval_s = min(self._interval_s, config.RETURNED_COMPARED_S if has_returned else math.inf)
            is_due = trio.current_time() >= compared_at + interval_s
            if is_due:
                compared_at = trio.current_time()
            arrived = self._links.arrivals
            if self._node.leads and (is_due or self._alarms.corrupt()) and await self.compare():
                arrivals = arrived  # a member that did not answer yet is still to be compared

    async def compare(self) -> bool:
        """Compare the voters, and tell each what follows for it. Return True if all have answered. Does
        nothing if one runs a release that cannot be asked."""
        for _ in range(config.COMPARISON_ATTEMPTS):
            voters, revision = self._node.raft.voters, self._node.revision
            if len(voters) == 1:
                if not self._alarms.own_data.has_diverged:
                    await self._tell(dict.fromkeys(voters, AGREES), revision)
                return True
            answers = await self._sums(voters, revision)
            failures = {member: it for member, it in answers.items() if isinstance(it, Status)}
            if any(failed.code in NO_SUCH_CALL for failed in failures.values()) or not self._node.leads:
                return False
            sums = {member: it for member, it in answers.items() if not isinstance(it, Status)}
            is_compacted = any((it.code, it.text) == errors.COMPACTED for it in failures.values())
            if not is_compacted and len({compacted for compacted, _ in {*sums.values()} - {_DAMAGED}}) <= 1:
                await self._tell(verdicts(voters, sums), revision)
                return not failures
        log.info("the members' data were not compared: a compaction came between", revision=revision)
        return False

    async def _sums(self, voters: Collection[int], revision: int) -> dict[int, Sum | Status]:
        answers: dict[int, Sum | Status] = {}

        async def ask(member: int) -> None:
            deadline = trio.current_time() + config.COMPARISON_TIMEOUT_S
            try:
                if member == self._node.raft.node_id:
                    found = await self.hash(revision, deadline)
                    answers[member] = found.compacted_revision, found.hash
                else:
                    reply = await self._links.hash(member, peer_pb2.HashRequest(revision=revision), deadline)
                    answers[member] = reply.compacted_revision, reply.hash
            except Status as failed:
                answers[member] = _DAMAGED if failed.code == errors.DATA_LOSS else failed

        async with trio.open_nursery() as nursery:
            for member in voters:
                nursery.start_soon(ask, member)
        return answers

    async def _tell(self, found: Mapping[int, Verdict.ValueType], revision: int) -> None:
        if len(found) > 1 and set(found.values()) == {AGREES}:
            log.info("the members' data agree", revision=revision, members=len(found))
        known = self._alarms.corrupt()
        for member, verdict in found.items():
            if verdict != AGREES or member in known:
                try:
                    await self._alarms.judge(member, verdict, trio.current_time() + config.ALARM_CALL_S)
                except Status as failed:
                    log.warning("a member was not told about its data", reason=failed.text)

    async def hash(self, revision: int, deadline: float) -> KeyValueHash:
        """Compute HashKV of this member in small steps with pauses, so that nobody has to wait for it. Raises
        Status, with DATA_LOSS for a damaged record or a member that has diverged."""
        history, found = HistoryHash(revision), list[KeyValueHash]()

        def step(reader: Reader, budget: Budget) -> bytes:
            if self._alarms.own_data.has_diverged:
                raise Status(*errors.CORRUPT)
            try:
                done = history.step(reader)
            except CorruptRecord as damaged:
                # Raised as it is it would end this node, and perhaps others at the same time.
                log.error("a record is damaged", reason=damaged.text)
                raise Status(errors.DATA_LOSS, damaged.text) from damaged
            if done is not None:
                found.append(done)
            return b""

        async with self._hashing:
            # The first read shows at least what the leader had when it was asked.
            read = Read(step, cost=Cost.SCAN, internal=True, deadline=deadline)
            while not found:
                began = trio.current_time()
                await run_read(self._node.read, read)
                await trio.sleep(config.COMPARISON_PAUSES * (trio.current_time() - began))
                read = Read(step, linearizable=False, cost=Cost.SCAN, internal=True, deadline=deadline)
        return found[0]

    def _damage_found(self, damaged: CorruptRecord) -> None:
        """Have the data replaced while this member votes on. Raises the error if nobody else has them."""
        if set(self._node.raft.voters) <= {self._node.raft.node_id}:
            raise damaged
        if not self._has_damage:
            log.error("a record is damaged", reason=damaged.text)
        self._has_damage = True

    async def _mend(self) -> None:
        """Get another member's data if this one's differ."""
        node, alarms = self._node, self._alarms
        while True:
            await trio.sleep(config.MEND_CHECK_S)
            if self._has_damage and alarms.own_data.verdict != DIFFERS:
                await alarms.judge(node.raft.node_id, DIFFERS, math.inf)
            if alarms.own_data.verdict != DIFFERS:
                continue
            wrong, leader = alarms.corrupt(), node.soft_state.leader
            well = [voter for voter in node.raft.voters if voter not in wrong]
            if node.leads and well:
                node.transfer_leadership(random.choice(well))
            elif leader in well:
                await self._save_own_data()
                # This node's log may not go back to where an older copy ends.
                self._fetcher.need(leader, node.tables.flushed_index)

    async def _save_own_data(self) -> None:
        """Save the tables before they are replaced on the word of a majority, which may be the side that is
        wrong."""
        if self._is_saved or self._has_damage or self._alarms.own_data.has_diverged:
            return
        self._is_saved = True
        flushed = Read(read_nothing, linearizable=False, cost=Cost.SCAN, internal=True)
        flushed.min_applied_index = self._node.tables.applied_index
        try:
            await run_read(self._node.read, flushed)
            path = await trio.to_thread.run_sync(_save_snapshot, self._store)
        except (Status, CorruptRecord, OSError) as error:
            log.error("the data that are being replaced could not be saved", reason=str(error))
        else:
            log.warning("the data that are being replaced were saved as a snapshot", file=str(path))


def _save_snapshot(store: Store) -> Path:
    check_room(store)
    path = store.directory / REPLACED_FILE
    try:
        with path.open("w+b") as file, store.read() as reader:
            write_snapshot(reader, file, trio.from_thread.check_cancelled)
            file.flush()
            sync_data(file.fileno())
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    return path


def verdicts(voters: Collection[int], sums: Mapping[int, Sum]) -> dict[int, Verdict.ValueType]:
    """Judge the voters that have answered. A sum is right if a majority of all voters has it, or if nothing
    but damage speaks against it. Nothing is said where too few have answered to tell."""
    counted = Counter(it for it in sums.values() if it != _DAMAGED)
    if not counted:
        return {}
    right, count = counted.most_common(1)[0]
    if count < majority(len(voters)):
        if len(counted) > 1:
            return dict.fromkeys(sums, UNDECIDED)
        if len(sums) == count:
            return {}
    return {member: AGREES if it == right else DIFFERS for member, it in sums.items()}
