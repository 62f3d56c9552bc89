"""Evaluating commands on the leader gives the same result as executing them at apply time, over random
histories (hazards 33, 87)."""

from functools import partial
from random import Random
from typing import Any, cast

import pytest
from google.protobuf.message import Message

from raftd.core.messages import Entry, EntryKind
from raftd.core.proposal import NotLeader, Overloaded, Proposed
from raftd.core.raft import Raft
from raftd.core.ready import Role
from raftd.kv import TABLES, StateMachine
from raftd.kv.entry_cost import leading_batch
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.on_leader import COPIED_BYTES_MAX
from raftd.kv.evaluate.proposed_state import SHORT_RANGE_KEYS_MAX, TURN_READ_BYTES_MAX, ProposedState
from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import View
from raftd.kv.schema.log_entry import Command, Group, GroupResults, Kind, Outcome, WriteSet, single
from raftd.kv.schema.metadata import State
from raftd.kv.schema.payload_codec import decode_payload, encode_payload
from raftd.kv.schema.write_batch import size_bytes_of
from raftd.kv.sessions import RESULTS, SESSIONS, results_in
from raftd.node.proposals import Proposals, Refusal, Submission
from raftd.services.request_decoding import check_command
from raftd.shared.errors import Status
from raftd.shared.etcd import lock_recipe
from raftd.shared.pb import rpc_pb2
from tests.support.kv.invariants import check_tables
from tests.support.kv.memory_transaction import MemoryTransaction
from tests.support.kv.replica import Replica, one_by_one
from tests.support.kv.requests import op_get, op_put, txn
from tests.unit.kv.operations import (
    LEASES,
    random_compaction,
    random_delete_range,
    random_put,
    random_range,
    random_txn,
)

LIMITS = Limits(
    max_sessions=4,
    session_idle_ms=300,
    session_touch_ms=40,
    session_window_commands=12,
    compaction_step_rows=3,
    eager_delete_keys_max=6,
    deletion_step_rows=2,
)
TERM = 7
HOT_KEYS = (b"a", b"b", b"c", b"h", b"a/1", b"a\0", b"long" * 130)


class Log:
    """The part of Raft that `Proposals` uses. It occasionally refuses a proposal, even after reporting
    capacity for it."""

    role = Role.LEADER

    def __init__(self, random: Random) -> None:
        self._random = random
        self.entries: list[Entry] = []

    def refusal(self, payload_bytes: int) -> NotLeader | Overloaded | None:
        return Overloaded(1) if self._random.random() < 0.02 else None

    def propose(self, payload: bytes) -> Proposed | NotLeader | Overloaded:
        if self._random.random() < 0.01:
            return Overloaded(1)
        entry = Entry(len(self.entries) + 2, TERM, EntryKind.COMMANDS, payload)
        self.entries.append(entry)
        return Proposed(entry.index, entry.term)


class Leader:
    """A leader that evaluates commands, next to a reference replica that executes each at apply time. Entries
    are committed and applied at random times."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.machine = StateMachine(LIMITS)
        self.tables, self.expected_tables = MemoryTransaction(TABLES), MemoryTransaction(TABLES)
        self.is_lent = False
        self.evaluator = Evaluator(LIMITS, ProposedState(self._view))
        self.proposals = Proposals(self.evaluator, 1, 1)
        self.log = Log(self.random)
        self.time_ms = 0
        self.commit_index = self.applied_index = 1
        self.groups: dict[int, list[Group]] = {}
        """Those of each entry that is not applied, in order."""
        self.next_number: dict[int, int] = {}
        self.answers: dict[int, GroupResults] = {}
        """By the identity of their groups."""
        self.evaluated = self.executed = 0

    def _view(self) -> View | None:
        return None if self.is_lent else self.machine.view(self.tables)

    # Commands.

    def command(self, number: int) -> Command:
        while True:
            kind, request, key = self._request()
            try:
                if not key:
                    check_command(kind, request)
                return Command(kind, number, request, key)
            except Status:
                pass

    def _request(self) -> tuple[Kind, bytes, bytes]:
        random = self.random
        revision, compacted = State.load(self.tables).revision, State.load(self.tables).compacted_revision
        message: Message
        chosen = random.random()
        if chosen < 0.3:
            return Kind.PUT, b"%d" % revision, random.choice(HOT_KEYS)
        kind, message = Kind.TXN, self._update()
        if chosen < 0.4:
            kind, message = Kind.PUT, rpc_pb2.PutRequest(key=random.choice(HOT_KEYS), prev_kv=True)
        elif chosen < 0.5:
            key, wants_prev = random.choice(HOT_KEYS), random.random() < 0.5
            kind, message = Kind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=key, prev_kv=wants_prev)
        elif chosen < 0.53:
            kind, message = Kind.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(ID=random.choice(LEASES), TTL=100)
        elif chosen < 0.57:
            kind, message = Kind.PUT, random_put(random)
        elif chosen < 0.75:
            message = self._with_range(revision)
        elif random.random() < 0.1:  # what cannot be evaluated ahead
            kind, message = random.choice(
                (
                    (Kind.DELETE_RANGE, random_delete_range(random)),
                    (Kind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=random.choice(LEASES))),
                    (Kind.COMPACT, random_compaction(random, revision, compacted)),
                    (Kind.TXN, random_txn(random, revision)),
                )
            )
        return kind, message.SerializeToString(), b""

    def _update(self) -> rpc_pb2.TxnRequest:
        """As Kubernetes, Patroni and locks write."""
        random = self.random
        key = random.choice(HOT_KEYS)
        target = random.choice(rpc_pb2.Compare.CompareTarget.values())
        compare = rpc_pb2.Compare(key=key, target=target)
        version = self.machine.view(self.tables).get(key)
        if version is not None and random.random() < 0.8:
            field = rpc_pb2.Compare.CompareTarget.Name(target).lower().replace("create", "create_revision")
            field = field.replace("mod", "mod_revision")
            setattr(compare, field, getattr(version, field))
        request = txn(op_put(key, value=b"updated"), failure=(op_get(key),))
        request.compare.append(compare)
        if random.random() < 0.3:
            request.success.append(op_get(key))
        if random.random() < 0.3:
            request.success.add().request_delete_range.CopyFrom(
                rpc_pb2.DeleteRangeRequest(key=b"h", prev_kv=True)
            )
        return request

    def _with_range(self, revision: int) -> rpc_pb2.TxnRequest:
        """As locks and elections write, but with any range, before or after the writes."""
        request = self._update()
        for branch in (request.success, request.failure):
            asked = random_range(self.random, revision)
            if self.random.random() < 0.9:
                asked.revision = 0
            branch.insert(self.random.randint(0, len(branch)), rpc_pb2.RequestOp(request_range=asked))
        return request

    def group(self) -> Group:
        random = self.random
        chosen = random.random()
        if chosen < 0.2:
            return Group.of(0, 0, [self.command(0)])
        if not self.next_number or chosen < 0.205:
            return single(Kind.REGISTER, b"")
        session = random.choice(list(self.next_number))
        number = self.next_number[session]
        if chosen < 0.21:
            return Group.of(session, 0, [Command(Kind.CLOSE, 0, b"")])
        if chosen < 0.24:
            number = max(1, number - random.randrange(4))  # sent again, or late
        elif chosen < 0.26:
            number += 2  # those before may come later
        numbers = range(number, number + random.randint(1, 4))
        self.next_number[session] = max(self.next_number[session], numbers.stop)
        return Group.of(session, max(0, number + 1 - random.randrange(8)), list(map(self.command, numbers)))

    def submit(self) -> None:
        group = self.group()

        def done(answer: GroupResults | Refusal) -> None:
            assert not isinstance(answer, Refusal)
            assert id(group) not in self.answers, "answered twice"
            self.answers[id(group)] = answer

        self.proposals.add(Submission(group, 1, done))

    # What happens to the log.

    def propose(self) -> None:
        before = len(self.log.entries)
        self.proposals.propose(cast(Raft, self.log), self.time_ms)
        for entry in self.log.entries[before:]:
            proposed = self.proposals._in_log[entry.index][TERM]
            self.groups[entry.index] = [it.group for it in proposed.submissions]
            self.evaluated += len(proposed.evaluated)
            self.executed += len(proposed.deferred)

    def commit(self) -> None:
        if self.commit_index <= len(self.log.entries):
            self.proposals.on_committed(self.log.entries[self.commit_index - 1])
            self.commit_index += 1

    def append(self, kind: EntryKind) -> None:
        """Append an entry without commands: a change of the members, or the no-op of a new term."""
        self.log.entries.append(Entry(len(self.log.entries) + 2, TERM, kind, b"members"))

    def lead_again(self) -> None:
        """Simulate losing the leadership and regaining it before anybody else has written."""
        self.evaluator.on_step_down()
        self.append(EntryKind.NOOP)

    def apply(self) -> None:
        """Apply the next entry, and execute its commands beside it."""
        if self.applied_index == self.commit_index:
            return
        entry = self.log.entries[self.applied_index - 1]
        self.applied_index += 1
        if entry.kind is not EntryKind.COMMANDS:
            self.machine.apply(self.expected_tables, entry)
            if entry.kind is EntryKind.NOOP:
                self.evaluator.on_elected()
            self.proposals.on_applied(entry, self.machine.apply(self.tables, entry))
            return
        groups = self.groups.pop(entry.index)
        payload = encode_payload(decode_payload(entry.payload).cluster_time_ms, groups)
        expected = self.machine.apply(self.expected_tables, Entry(entry.index, TERM, entry.kind, payload))
        applied = self.machine.apply(self.tables, entry)
        self.proposals.on_applied(entry, applied)
        assert applied.revision == expected.revision
        assert self.proposals.answered_revision >= applied.revision
        for group, results in zip(groups, expected.results, strict=True):
            answer = list(one_by_one(self.answers.pop(id(group))))
            assert answer == list(one_by_one(results)), group
            if any(outcome == Outcome.SESSION_EXPIRED for *_, outcome in answer):
                self.next_number.pop(group.session, None)
            if group.kinds == bytes([Kind.REGISTER]):
                position = sum(len(it.kinds) for it in groups[: groups.index(group)])
                self.next_number[entry.index << 16 | position] = 1

    def lend_or_return(self) -> None:
        self.is_lent = self.random.random() < 0.1

    def run_deletion_step(self) -> None:
        self.machine.background_step(self.random.choice((self.tables, self.expected_tables)))

    def check(self) -> None:
        """Both have the same tables once all background work has finished."""
        for tables in (self.tables, self.expected_tables):
            while self.machine.background_step(tables):
                pass
            check_tables(tables)
        assert comparable(self.tables) == comparable(self.expected_tables)


def comparable(transaction: MemoryTransaction) -> dict[str, dict[bytes, Any]]:
    """The tables, with each result for itself: those that are evaluated together may be stored together."""
    tables = transaction.snapshot()
    tables[RESULTS] = {
        key[:8] + number.to_bytes(8): result
        for key, row in tables[RESULTS].items()
        for number, result in results_in(int.from_bytes(key[:8]), row).items()
    }
    del tables[SESSIONS]
    return tables


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
def test_evaluating_ahead_equals_executing_at_apply_time(seed: int) -> None:
    """With sessions that expire, are closed, evicted or unknown, numbers that come again or late, and
    commands that cannot be evaluated ahead."""
    leader = Leader(seed)
    steps = [leader.submit] * 8 + [leader.propose] * 5 + [leader.commit, leader.apply] * 9
    steps += [leader.lend_or_return, leader.run_deletion_step, partial(leader.append, EntryKind.MEMBERSHIP)]
    for step in range(3000):
        if step % 700 == 50:
            leader.lead_again()
        leader.time_ms += leader.random.choice((0, 0, 0, 0, 0, 0, 1, 1, 2, leader.random.randrange(20)))
        leader.random.choice(steps)()
    leader.check()
    assert not leader.evaluator.bugs
    assert leader.evaluated > 100
    assert leader.executed > 100


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.sample(first=1)
@pytest.mark.interpreted
def test_a_batch_leaves_the_same_rows_as_its_entries_one_by_one(seed):
    leader = Leader(seed)
    leader.lead_again()
    for _ in range(500):
        leader.time_ms += leader.random.choice((0, 0, 1, leader.random.randrange(40)))
        for step in (leader.submit, leader.propose, *[leader.commit, leader.apply] * 2):
            step()
    batched, singly = Replica(LIMITS), Replica(LIMITS)
    log, shared = leader.log.entries, 0
    while log:
        batch = leading_batch(log)
        del log[: len(batch)]
        shared += len(batch) - 1
        applied = batched.machine.apply_batch(batched.transaction, batch)
        each = [singly.machine.apply(singly.transaction, decoded.entry) for decoded in batch]
        assert applied.divergence is None
        assert applied.results == [results for one in each for results in one.results]
        assert batched.tables() == singly.tables()
    assert shared > 20


def test_an_outcome_is_written_once() -> None:
    """An entry that was applied twice would see a different revision than its leader did."""
    replica = Replica()
    payload = encode_payload(0, (), 1, [WriteSet(0, 0, (0,), (b"k",), (b"v",))])
    replica.apply_entry(Entry(2, 1, EntryKind.COMMANDS, payload))
    again = replica.machine.apply(replica.transaction, Entry(3, 1, EntryKind.COMMANDS, payload))
    assert again.divergence == ("the leader was at revision 1, this member at 2", True)


def test_nothing_is_looked_up_in_tables_that_may_be_on_disk() -> None:
    """A lookup would block the leader's Trio thread. Puts that need no lookup are still evaluated."""
    evaluator = Evaluator(LIMITS, ProposedState(lambda: None))
    evaluator.on_elected()
    evaluator.revision = 1
    for operation in (op_get(b"k"), op_put(b"k", prev_kv=True), op_put(b"k", lease=7)):
        assert evaluator.evaluate(single(Kind.TXN, txn(op_put(b"j"), operation).SerializeToString())) is None
    assert evaluator.evaluate(single(Kind.TXN, txn(op_put(b"k")).SerializeToString())) is not None
    assert evaluator.evaluate(Group.of(0, 0, [Command(Kind.PUT, 0, b"v", b"k")])) is not None


def evaluator_of(replica, *attempt):
    evaluator = Evaluator(LIMITS, ProposedState(lambda: replica.machine.view(replica.transaction), *attempt))
    evaluator.on_elected()
    evaluator.revision = replica.machine.view(replica.transaction).revision
    return evaluator


def lock_entry(number):
    request = lock_recipe.entry(b"lock", 0, b"")
    request.success[0].request_put.ignore_lease = False
    request.compare[0].key = request.success[0].request_put.key = b"lock/%d" % -number
    return request


@pytest.mark.parametrize("applied", [0, 1, SHORT_RANGE_KEYS_MAX - 1])
def test_the_leader_evaluates_the_queue_of_a_lock_while_it_is_short(applied):
    replica = Replica()
    for number in range(applied):
        replica.call(lock_entry(number))
    evaluator = evaluator_of(replica)
    for number in range(applied, SHORT_RANGE_KEYS_MAX):
        evaluator.begin_turn()
        (reply,) = evaluator.evaluate(single(Kind.TXN, lock_entry(number).SerializeToString())).replies
        queue = rpc_pb2.TxnResponse.FromString(reply).responses[-1].response_range
        assert ([it.key for it in queue.kvs], queue.count, queue.more) == (
            [b"lock/0"],
            number + 1,
            number > 0,
        )
    assert evaluator.evaluate(single(Kind.TXN, lock_entry(1000).SerializeToString())) is None


def test_a_range_that_would_hold_up_the_event_loop_is_deferred():
    evaluator = evaluator_of(Replica(), lambda rows_max, work: None)
    assert evaluator.evaluate(single(Kind.TXN, lock_entry(0).SerializeToString())) is None
    assert not evaluator.bugs


def test_the_log_does_not_carry_earlier_values_without_bound() -> None:
    """A put of some bytes that keeps a large value, or asks for it, is executed by each node (hazard 90)."""
    large = bytes(COPIED_BYTES_MAX // 3)
    replica = Replica()
    replica.call(rpc_pb2.PutRequest(key=b"k", value=large))
    for fields in ({"ignore_value": True}, {"prev_kv": True, "value": b"v"}):
        evaluator = Evaluator(LIMITS, ProposedState(lambda: replica.machine.view(replica.transaction)))
        evaluator.on_elected()
        evaluator.revision = 2
        put = rpc_pb2.PutRequest(key=b"k", **fields).SerializeToString()
        evaluated = evaluator.evaluate(Group.of(0, 0, [Command(Kind.PUT, 0, put)] * 9))
        assert evaluated is not None
        assert size_bytes_of(evaluated) <= COPIED_BYTES_MAX + 1000
        assert len(evaluated.sequences) in (3, 9)


@pytest.mark.parametrize(("commands_per_group", "evaluated", "waiting"), [(1, 9, 41), (50, 17, 0)])
@pytest.mark.interpreted
def test_the_lookups_of_a_turn_are_bounded(commands_per_group, evaluated, waiting) -> None:
    """Each of these small commands reads a large value, on the leader's event loop."""
    large = bytes(TURN_READ_BYTES_MAX // 16)
    replica = Replica()
    replica.call(rpc_pb2.PutRequest(key=b"k", value=large))
    evaluator = Evaluator(LIMITS, ProposedState(lambda: replica.machine.view(replica.transaction)))
    evaluator.on_elected()
    request = rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare(key=b"k")], success=[op_put(b"k")])
    group = Group.of(0, 0, [Command(Kind.TXN, 0, request.SerializeToString())] * commands_per_group)
    proposals, log = Proposals(evaluator, 1, 2), Log(Random(0))
    for _ in range(2):  # each turn has its own budget
        evaluator.revision = 2
        log.entries.clear()
        for _ in range(50 // commands_per_group):
            proposals.add(Submission(group, 100, lambda _: None))
        proposals.propose(cast(Raft, log), 0)
        write_sets = [each for entry in log.entries for each in decode_payload(entry.payload).write_sets]
        assert len(proposals.waiting) == waiting
        assert sum(len(write_set.sequences) for write_set in write_sets) == evaluated
        proposals.waiting.clear()


@pytest.mark.parametrize(
    ("revision", "value", "is_ahead"),
    [(5, b"v", False), (1, b"v", True), (2, None, False)],
    ids=["behind", "ahead", "without the deleted key"],
)
def test_an_entry_that_does_not_fit_the_tables_is_reported_and_applied(revision, value, is_ahead):
    replica = Replica()
    replica.call(rpc_pb2.PutRequest(key=b"old"))
    evaluated = WriteSet(0, 0, (0, 0), (b"absent", b"new"), (value, b"v"))
    entry = Entry(9, 1, EntryKind.COMMANDS, encode_payload(0, [], revision, [evaluated]))
    assert replica.machine.apply(replica.transaction, entry).divergence.is_ahead is is_ahead
    assert replica.call(rpc_pb2.RangeRequest(key=b"new")).kvs


def test_the_leader_forgets_the_sessions_that_have_expired() -> None:
    evaluator, replica = Evaluator(LIMITS, ProposedState(lambda: None)), Replica(LIMITS)
    evaluator.on_elected()
    busy = 1
    for index in range(1, 50):
        time_ms, groups = 100 * index, [Group.of(index, 0, [Command(Kind.PUT, 1, b"", b"k")])]
        evaluator.on_proposed(index, groups)
        entry = Entry(index, TERM, EntryKind.COMMANDS, encode_payload(time_ms, ()))
        evaluator.on_applied(index, replica.machine.apply(replica.transaction, entry))
        evaluator.learn_sessions(index, time_ms, groups, [""], [1])
        assert evaluator.claim_numbers(time_ms, Group.of(busy, index, [Command(Kind.PUT, index + 1, b"")]))
    assert evaluator._sessions.keys() == {busy, 47, 48, 49}
