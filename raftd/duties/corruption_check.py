"""Detects members whose data silently differs from the others', and repairs them.

The leader asks all voters for etcd's HashKV at one revision. A member that differs from the majority, or
finds a corrupt record, gets a CORRUPT alarm. That member stops serving reads, fetches the leader's tables and
restarts with them. Meanwhile it still votes and replicates, since its log is unaffected. If members differ
and no majority agrees, the correct data is unknown: all compared members get the alarm, and the cluster
refuses writes.

A member may also detect divergence by itself, when a log entry is inconsistent with its tables
(`raftd.duties.alarms`). That member's hash is then ignored. If it is missing writes, it is repaired in the
same way.

Only key versions are compared. The check is skipped while compactions follow each other too quickly.
"""

import math
import random
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import trio

from raftd.backup.snapshot_writer import write_snapshot
from raftd.core.quorum import majority
from raftd.duties.alarms import Alarms
from raftd.kv.mvcc.hashes import HistoryHash, KeyValueHash
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Cost, Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, HOUSEKEEPING_S, INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.pb.peer_pb2 import AGREES, DIFFERS, UNDECIDED, Verdict
from raftd.shared.tasks.clock import current_time
from raftd.snapshots.compact_copy import check_disk_space
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import CorruptRecord, Store
from raftd.store.files.directory import REPLACED_FILE, sync_data

log = get_logger()

RECONNECT_COMPARE_INTERVAL_S: Final = 600.0
"""After a member reconnects, the members are compared as soon as the last comparison is this old."""
COMPARISON_PAUSES: Final = 4.0
"""The pause between hashing steps, as a multiple of their duration: hashing uses a fifth of a CPU."""
COMPARISON_TIMEOUT_S: Final = 3600.0
COMPARISON_ATTEMPTS: Final = 3
"""A comparison may need several attempts, because a concurrent compaction makes the hashes incomparable."""

MemberHash = tuple[int, int]
"""The compacted revision and the hash, which depends on it."""
_DAMAGED: Final[MemberHash] = (0, -1)
"""The placeholder hash of a member with a corrupt record."""


class CorruptionCheck:
    """Runs on every node, but only the leader compares: every `interval_s` seconds, or never if that is 0.

    The leader compares sooner after a member has reconnected. If several members return with old copies of
    their data, their logs may appear to match the others' although the contents differ.
    """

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
        self._hashing_lock = trio.Lock()
        self._has_damage = False
        self._has_saved_own_data = False
        node.reads.on_corruption = self._on_damage_found

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._repair)
            if self._interval_s:
                nursery.start_soon(self._compare_regularly)

    async def _compare_regularly(self) -> None:
        compared_at = current_time()
        checked_arrivals = 0
        while True:
            await trio.sleep(min(self._interval_s, HOUSEKEEPING_S))
            has_member_reconnected = self._links.arrivals > checked_arrivals
            interval_s = min(
                self._interval_s, RECONNECT_COMPARE_INTERVAL_S if has_member_reconnected else math.inf
            )
            is_due = current_time() >= compared_at + interval_s
            if is_due:
                compared_at = current_time()
            current_arrivals = self._links.arrivals
            if self._node.is_leader and (is_due or self._alarms.corrupt()) and await self.compare():
                # The reconnection counts as checked only once every voter has answered.
                checked_arrivals = current_arrivals

    async def compare(self) -> bool:
        """Compare the voters' hashes and deliver the verdicts. Return True if all voters answered."""
        for _ in range(COMPARISON_ATTEMPTS):
            voters, revision = self._node.voters, self._node.revision
            if len(voters) == 1:
                if not self._alarms.corrupt_alarm.has_diverged:
                    await self._deliver_verdicts(dict.fromkeys(voters, AGREES), revision)
                return True
            answers = await self._collect_hashes(voters, revision)
            failures = {member: answer for member, answer in answers.items() if isinstance(answer, Status)}
            if not self._node.is_leader:
                return False
            hashes = {member: answer for member, answer in answers.items() if not isinstance(answer, Status)}
            is_compacted = any(errors.COMPACTED.matches(failure) for failure in failures.values())
            compacted_revisions = {compacted for compacted, _ in set(hashes.values()) - {_DAMAGED}}
            if not is_compacted and len(compacted_revisions) <= 1:
                await self._deliver_verdicts(verdicts(voters, hashes), revision)
                return not failures
        log.info(
            "skipped the corruption check: a compaction happened while it was running", revision=revision
        )
        return False

    async def _collect_hashes(self, voters: Collection[int], revision: int) -> dict[int, MemberHash | Status]:
        answers: dict[int, MemberHash | Status] = {}

        async def ask(member: int) -> None:
            deadline = current_time() + COMPARISON_TIMEOUT_S
            try:
                if member == self._node.node_id:
                    result = await self.hash(revision, deadline)
                    answers[member] = result.compacted_revision, result.hash
                else:
                    reply = await self._links.hash(member, peer_pb2.HashRequest(revision=revision), deadline)
                    answers[member] = reply.compacted_revision, reply.hash
            except Status as failed:
                answers[member] = _DAMAGED if failed.code == errors.DATA_LOSS else failed

        async with trio.open_nursery() as nursery:
            for member in voters:
                nursery.start_soon(ask, member)
        return answers

    async def _deliver_verdicts(self, by_member: Mapping[int, Verdict.ValueType], revision: int) -> None:
        if len(by_member) > 1 and set(by_member.values()) == {AGREES}:
            log.info("the members' data is consistent", revision=revision, members=len(by_member))
        corrupt_members = self._alarms.corrupt()
        for member, verdict in by_member.items():
            if verdict != AGREES or member in corrupt_members:
                try:
                    await self._alarms.judge(member, verdict, current_time() + ATTEMPT_S)
                except Status as failed:
                    log.warning(
                        "could not send the result of the corruption check to a member", reason=failed.text
                    )

    async def hash(self, revision: int, deadline: float) -> KeyValueHash:
        """Compute this member's HashKV in small steps with pauses, so as not to delay other requests. Raises
        Status, with DATA_LOSS if a record is corrupt or the member has diverged."""
        history = HistoryHash(revision)
        results: list[KeyValueHash] = []

        def step(reader: Reader, budget: Budget) -> bytes:
            if self._alarms.corrupt_alarm.has_diverged:
                raise errors.CORRUPT.status()
            try:
                final_hash = history.step(reader)
            except CorruptRecord as damaged:
                # If the error propagated, it would stop this node, and perhaps others at the same time.
                log.error("a record is damaged", reason=damaged.text)
                raise Status(errors.DATA_LOSS, damaged.text) from damaged
            if final_hash is not None:
                results.append(final_hash)
            return b""

        async with self._hashing_lock:
            # The first read is linearizable, so it covers what the leader had when it asked.
            read = Read(step, cost=Cost.SCAN, needs_flush=True, internal=True, deadline=deadline)
            while not results:
                began_at = current_time()
                await run_read(self._node.read, read)
                await trio.sleep(COMPARISON_PAUSES * (current_time() - began_at))
                read = Read(step, linearizable=False, cost=Cost.SCAN, internal=True, deadline=deadline)
        return results[0]

    def _on_damage_found(self, damaged: CorruptRecord) -> None:
        """Schedule a repair, during which this member keeps voting. Raises the error if there is no other
        voter."""
        if set(self._node.voters) <= {self._node.node_id}:
            raise damaged
        if not self._has_damage:
            log.error("a record is damaged", reason=damaged.text)
        self._has_damage = True

    async def _repair(self) -> None:
        """Fetch another member's data whenever this member's differs."""
        node, alarms = self._node, self._alarms
        while True:
            await trio.sleep(INTERVAL_S)
            if self._has_damage and alarms.corrupt_alarm.verdict != DIFFERS:
                await alarms.judge(node.node_id, DIFFERS, math.inf)
            if alarms.corrupt_alarm.verdict != DIFFERS:
                continue
            corrupt_members = alarms.corrupt()
            leader = node.soft_state.leader
            healthy_voters = [voter for voter in node.voters if voter not in corrupt_members]
            if node.is_leader and healthy_voters:
                node.transfer_leadership(random.choice(healthy_voters))
            elif leader in healthy_voters:
                await self._save_own_data()
                # The fetched tables must reach at least this node's flushed index, because the log cannot go
                # back.
                self._fetcher.need(leader, node.tables.flushed_index)

    async def _save_own_data(self) -> None:
        """Back up the tables before replacing them, because the majority may be the side that is wrong."""
        if self._has_saved_own_data or self._has_damage or self._alarms.corrupt_alarm.has_diverged:
            return
        self._has_saved_own_data = True
        barrier = Read(read_nothing, linearizable=False, needs_flush=True, internal=True)
        barrier.min_applied_index = self._node.tables.applied_index
        try:
            await run_read(self._node.read, barrier)
            path = await trio.to_thread.run_sync(_save_snapshot, self._store)
        except (Status, CorruptRecord, OSError) as error:
            log.error("the data being replaced could not be saved", reason=str(error))
        else:
            log.warning("the data being replaced was saved as a snapshot", file=str(path))


def _save_snapshot(store: Store) -> Path:
    check_disk_space(store)
    path = store.files / REPLACED_FILE
    try:
        with path.open("w+b") as file, store.read() as reader:
            write_snapshot(reader, file, trio.from_thread.check_cancelled)
            file.flush()
            sync_data(file.fileno())
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    return store.directory / REPLACED_FILE


def verdicts(voters: Collection[int], hashes: Mapping[int, MemberHash]) -> dict[int, Verdict.ValueType]:
    """Return a verdict for each voter that answered. A hash is correct if a majority of all voters has it, or
    if all other answers report damaged records. Return no verdicts if too few voters answered."""
    members_per_hash = Counter(digest for digest in hashes.values() if digest != _DAMAGED)
    if not members_per_hash:
        return {}
    commonest_hash, count = members_per_hash.most_common(1)[0]
    if count < majority(len(voters)):
        if len(members_per_hash) > 1:
            return dict.fromkeys(hashes, UNDECIDED)
        if len(hashes) == count:
            return {}
    return {member: AGREES if digest == commonest_hash else DIFFERS for member, digest in hashes.items()}
