"""A request costs what it reads or returns, however much other clients have done to other keys."""

import pytest

from raftd.kv.mvcc.events import EventFilter, read_changes
from raftd.shared.etcd.key_ranges import KeyRange
from raftd.shared.pb import rpc_pb2
from tests.support.kv.replica import Replica

CONFIG = {"key": b"config/", "range_end": b"config0"}
OWN_KEYS = [b"config/%d" % number for number in range(10)]


def put_all(replica, keys):
    replica.call(rpc_pb2.TxnRequest(success=[{"request_put": {"key": key}} for key in keys]))


def rows_read(replica, monkeypatch, read):
    count, transaction = 0, replica.transaction
    get, scan = transaction.get, transaction.scan

    def counted_get(*arguments):
        nonlocal count
        count += 1
        return get(*arguments)

    def counted_scan(*arguments, **options):
        nonlocal count
        for row in scan(*arguments, **options):
            count += 1
            yield row

    with monkeypatch.context() as patch:
        patch.setattr(transaction, "get", counted_get)
        patch.setattr(transaction, "scan", counted_scan)
        read(replica)
    return count


def range_of(**options):
    return lambda replica: replica.call(rpc_pb2.RangeRequest(**CONFIG, **options))


def events_of(*ranges):
    def read(replica):
        changes = read_changes(replica.transaction, 2, wanted=EventFilter(ranges, deletes=False))
        assert sum(change.key in OWN_KEYS for change in changes) == 11

    return read


READS = {
    "past range": range_of(revision=2),
    "past count": range_of(revision=2, count_only=True),
    "newest key": range_of(limit=1, sort_target="MOD", sort_order="DESCEND"),
    "watch of a prefix": events_of(KeyRange(b"config/", b"config0")),
    "watches of keys": events_of(*(KeyRange(key, key + b"\0") for key in OWN_KEYS)),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_writes_to_other_keys_cost_a_read_nothing(monkeypatch, read):
    replica, costs = Replica(), []
    put_all(replica, OWN_KEYS)
    put_all(replica, OWN_KEYS[:1])
    for writes in (200, 600):
        for number in range(writes):
            replica.call(rpc_pb2.PutRequest(key=b"other/%d" % number))
        costs.append(rows_read(replica, monkeypatch, read))
    assert costs[1] <= costs[0] < 200


def test_a_recent_revision_does_not_cost_the_keys_that_were_deleted_before(monkeypatch):
    replica = Replica()
    for part in range(10):
        put_all(replica, [b"config/gone/%d/%d" % (part, number) for number in range(100)])
    replica.call(rpc_pb2.DeleteRangeRequest(**CONFIG))
    revision = replica.machine.current_revision(replica.transaction)
    for number in range(40):
        replica.call(rpc_pb2.PutRequest(key=b"other/%d" % number))
    assert rows_read(replica, monkeypatch, range_of(revision=revision)) < 100


def test_the_first_event_of_a_replay_does_not_cost_all_later_values(monkeypatch):
    """A replay starts over for each batch, and a batch may hold only one large value."""
    replica = Replica()
    for number in range(50):
        replica.call(rpc_pb2.PutRequest(key=b"config/%d" % number, value=bytes(200_000)))
    for number in range(600):
        replica.call(rpc_pb2.PutRequest(key=b"other/%d" % number))
    get, sizes = replica.transaction.get, []

    def measured_get(table, key):
        row = get(table, key)
        sizes.append(len(row or b""))
        return row

    monkeypatch.setattr(replica.transaction, "get", measured_get)
    wanted = EventFilter([KeyRange(b"config/", b"config0")], deletes=False)
    assert next(read_changes(replica.transaction, 2, wanted=wanted)).key == b"config/0"
    assert sum(sizes) < 1_000_000
