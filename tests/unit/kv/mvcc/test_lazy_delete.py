"""Lazy deletion is at all times indistinguishable from immediate deletion."""

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import pytest
from google.protobuf.message import Message

from raftd.core.messages import Entry, EntryKind
from raftd.kv import TABLES, apply
from raftd.kv.limits import LIMITS, Limits
from raftd.kv.mvcc import lazy_delete, masked_view
from raftd.kv.mvcc.masked_view import masked
from raftd.kv.schema import tables as transaction
from raftd.kv.schema.key_encoding import HISTORY, KEYS
from raftd.kv.schema.lease_rows import LEASE_KEYS, lease_key
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.metadata import FIELDS_OF_RANGE, State
from raftd.kv.schema.payload_codec import encode_payload
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.version_rows import REVISIONS
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica, events_from, group_of, put
from tests.unit.kv import operations

IN_STEPS = Limits(eager_delete_keys_max=0, deletion_step_rows=1)
SHORT_KEYS = tuple(key for key in operations.KEYS if len(key) < 100)
LEASES = [rpc_pb2.LeaseGrantRequest(ID=number, TTL=100) for number in operations.LEASES]
MANY = [b"a/b/%02d" % number for number in range(24)]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (lazy_delete, transaction):
        monkeypatch.setattr(module, "ROWS_IN_COLUMNS", 2)
    monkeypatch.setattr(masked_view, "SKIPPED_ROWS_MAX", 3)


def random_puts(random: Random, leases: Sequence[int]) -> rpc_pb2.TxnRequest:
    """All of them have the same lease, or none, or there are others between those of a lease."""
    some = random.choices([0, *leases], k=random.randint(1, 3))
    value = b"%d" % random.randrange(9)
    puts = [rpc_pb2.PutRequest(key=key, value=value, lease=random.choice(some)) for key in MANY]
    return rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts])


def puts_of_half(first: int) -> rpc_pb2.TxnRequest:
    """Every other key gets the lease 1, from the one with this number on."""
    puts = [rpc_pb2.PutRequest(key=key, lease=1) for key in MANY[first::2]]
    puts += [rpc_pb2.PutRequest(key=key) for key in MANY[1 - first :: 2] if first]
    return rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts])


def leases_of(replica: Replica) -> list[int]:
    found = replica.call(rpc_pb2.RangeRequest(key=MANY[0], range_end=MANY[-1]))
    return [it.lease for it in found.kvs if it.lease]


def answer(replica: Replica, request: Message) -> Message | tuple[int, str]:
    try:
        return replica.call(request)
    except Status as status:
        return status.code, status.text


def tables(reader: Reader) -> dict[str, list[tuple[bytes, Any]]]:
    return {table: list(reader.scan(table, b"", None)) for table in TABLES}


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.sample(first=1)
def test_lazy_and_eager_deletion_are_indistinguishable(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:  # otherwise there are also keys with paths
        monkeypatch.setattr(operations, "KEYS", SHORT_KEYS)
    random = Random(seed)
    at_once, in_steps = Replica(LIMITS), Replica(IN_STEPS)
    unfinished = of_leases = 0
    for request in (*LEASES, puts_of_half(1), rpc_pb2.LeaseRevokeRequest(ID=1)):
        assert answer(in_steps, request) == answer(at_once, request)
    for number in range(150):
        revision = at_once.machine.current_revision(at_once.transaction)
        chance = random.random()
        if chance < 0.01:
            request = rpc_pb2.CompactionRequest(revision=random.randint(1, revision))
        elif chance < 0.05:
            found = at_once.machine.lease_leases(at_once.transaction).leases
            request = random_puts(random, [it.ID for it in found])
        elif chance < 0.10:
            start, end = sorted(random.sample([*MANY, b"a/b/", b"a/b0", b"a", b"b"], 2))
            request = rpc_pb2.DeleteRangeRequest(key=start, range_end=end)
        elif chance < 0.14 and (leased := leases_of(at_once)):
            request = rpc_pb2.LeaseRevokeRequest(ID=random.choice(leased))
        elif chance < 0.18:
            request = random.choice(LEASES)
        elif chance < 0.20 and number > 100:
            request = rpc_pb2.PutRequest(key=b"a/b/" + b"long" * 200, value=b"after which keys have paths")
        else:
            request = operations.random_request(random, revision)
        assert answer(in_steps, request) == answer(at_once, request), request
        if random.random() < 0.2:
            in_steps.machine.background_step(in_steps.transaction)
        state = State.load(in_steps.transaction)
        unfinished += len(state.deletions)
        of_leases += sum(len(it) > FIELDS_OF_RANGE for it in state.deletions)
        seen = masked(in_steps.transaction, state)
        assert tables(seen) == tables(at_once.transaction)
        look_anywhere(random, seen, at_once.transaction)
        first = random.randint(max(1, state.compacted_revision), state.revision)
        assert events_from(in_steps.transaction, first, wants_prev=True) == events_from(
            at_once.transaction, first, wants_prev=True
        )
        assert in_steps.machine.hash(in_steps.transaction) == at_once.machine.hash(at_once.transaction)
    assert unfinished > 5
    assert of_leases > 0
    while in_steps.machine.background_step(in_steps.transaction):
        pass
    assert in_steps.tables() == at_once.tables()
    check_tables(in_steps.transaction)


@pytest.mark.parametrize("emptied", [False, True])
def test_a_lease_ends_again_before_its_keys_are_gone(emptied: bool) -> None:
    """It was granted again, and has other keys, or has lost them already."""
    at_once, in_steps = Replica(LIMITS), Replica(IN_STEPS)
    end, grant = rpc_pb2.LeaseRevokeRequest(ID=1), rpc_pb2.LeaseGrantRequest(ID=1, TTL=100)
    others = [rpc_pb2.DeleteRangeRequest(key=MANY[0], range_end=MANY[-1])] if emptied else []
    for request in (grant, puts_of_half(1), end, grant, puts_of_half(0), *others, end):
        assert answer(in_steps, request) == answer(at_once, request)
        seen = masked(in_steps.transaction, State.load(in_steps.transaction))
        assert tables(seen) == tables(at_once.transaction)
        of_lease = LEASE_KEYS, lease_key(1), lease_key(1) + b"z"
        assert list(seen.scan(*of_lease)) == list(at_once.transaction.scan(*of_lease))
        for table in (KEYS, LEASE_KEYS):
            assert seen.count_between(table, b"", None) == at_once.transaction.count_between(table, b"", None)
    while in_steps.machine.background_step(in_steps.transaction):
        pass
    assert in_steps.tables() == at_once.tables()


def test_watchers_do_not_see_a_deletion_that_was_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would take the other changes of its entry for those of the deleted keys."""
    replica = Replica(IN_STEPS)
    replica.apply((Kind.PUT, 0, 0, put(b"a")))
    delete = apply.apply_write

    def fail(store, operation, limits):
        reply = delete(store, operation, limits)
        assert not operation.range_end, "an injected bug"
        return reply

    monkeypatch.setattr(apply, "apply_write", fail)
    request = rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"b").SerializeToString()
    groups = [group_of(Kind.DELETE_RANGE, 0, 0, request), group_of(Kind.PUT, 0, 0, put(b"z"))]
    entry = Entry(3, 1, EntryKind.COMMANDS, encode_payload(0, groups))
    applied = replica.machine.apply(replica.transaction, entry)
    assert len(applied.bugs) == 1
    assert applied.deleted is None
    assert [it.key for it in replica.call(rpc_pb2.RangeRequest(key=b"a", range_end=b"\0")).kvs] == [
        b"a",
        b"z",
    ]


def look_anywhere(random: Random, seen: Reader, expected: Reader) -> None:
    """All read paths agree, for ranges between any two rows."""
    for table in (KEYS, HISTORY, REVISIONS, LEASE_KEYS):
        rows = [key for key, _ in expected.scan(table, b"", None)]
        bounds = sorted(
            bound for row in rows for bound in (row, row + b"\0", row[:-16], row[:-16] + b"\xff" * 17)
        )
        if not rows:
            continue
        start, end = random.choice(bounds), random.choice([*bounds, None])
        for reverse in (False, True):
            assert list(seen.scan(table, start, end, reverse)) == list(
                expected.scan(table, start, end, reverse)
            ), (table, start, end, reverse)
        assert in_rows(seen.scan_columns(table, start, end)) == in_rows(
            expected.scan_columns(table, start, end)
        )
        assert seen.count_between(table, start, end) == expected.count_between(table, start, end)
        some = random.sample(rows, min(3, len(rows)))
        assert (
            seen.get_all(table, some)
            == [seen.get(table, key) for key in some]
            == expected.get_all(table, some)
        )


def in_rows(columns: Iterator[Any]) -> list[tuple[bytes, Any]]:
    return [row for keys, values in columns for row in zip(keys, values, strict=True)]
