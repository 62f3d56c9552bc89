"""Compactions remove the links of deleted long keys, in bounded steps and alike on all replicas."""

from dataclasses import replace
from random import Random

import pytest

from raftd.kv.limits import Limits
from raftd.kv.schema.key_encoding import CHUNK_BYTES, HISTORY, KEYS, LINKS
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.metadata import STATE, STATE_KEY, State
from raftd.shared.pb import rpc_pb2 as rpc
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica

LIMITS = Limits(compaction_step_links=4)
ALL = {"key": b"\0", "range_end": b"\0"}


def long_key(*parts):
    """Return a key with a link for each part."""
    return b"".join((b"%d" % part).ljust(CHUNK_BYTES, b"x") for part in parts) + b"end"


def links(replica):
    return len(replica.tables()[LINKS])


def after_a_deletion(keys):
    replica = Replica(LIMITS)
    for key in keys:
        replica.call(rpc.PutRequest(key=key))
    replica.call(rpc.DeleteRangeRequest(**ALL))
    return replica


def compact(replica):
    replica.call(rpc.CompactionRequest(revision=replica.call(rpc.PutRequest(key=b"last")).header.revision))


def finish(replica):
    """Run the remaining steps, and return the most links that one has removed."""
    most = 0
    while replica.compaction_pending():
        before = links(replica)
        replica.step_compaction()
        check_tables(replica.transaction)
        most = max(most, before - links(replica))
    return most


@pytest.mark.parametrize("order", [(Replica.enable_pruning, compact), (compact, Replica.enable_pruning)])
@pytest.mark.parametrize("depth", [1, 3])
def test_deleted_keys_leave_nothing(order, depth):
    replica = after_a_deletion([long_key(*(n % 2, n % 3, n)[-depth:]) for n in range(20)])
    first, second = order
    before = links(replica)
    first(replica)
    finish(replica)
    assert links(replica) == before >= 20
    second(replica)
    assert 0 < finish(replica) < LIMITS.compaction_step_links + depth
    assert [len(replica.tables()[table]) for table in (KEYS, HISTORY, LINKS)] == [1, 0, 0]
    assert not State.load(replica.transaction).has_links


def test_earlier_releases_can_read_the_tables_until_pruning_is_enabled():
    replica = after_a_deletion([long_key(1)])
    compact(replica)
    assert replica.transaction.get(STATE, STATE_KEY)[0] == 6
    replica.enable_pruning()
    assert replica.transaction.get(STATE, STATE_KEY)[0] == 13


def test_there_is_only_one_sweep():
    replica = after_a_deletion([long_key(1)])
    replica.enable_pruning()
    finish(replica)
    replica.enable_pruning()
    assert not replica.compaction_pending()


@pytest.mark.sample(first=5)
@pytest.mark.parametrize("seed", range(100))
def test_replicas_prune_alike_at_any_stage_of_their_lazy_deletions(seed):
    random = Random(seed)
    eager, lazy = Replica(LIMITS), Replica(replace(LIMITS, eager_delete_keys_max=1, deletion_step_rows=1))
    for step in range(200):
        key, chosen = long_key(*random.choices((1, 2), k=random.randint(1, 3))), random.random()
        if step == seed:
            eager.enable_pruning()
        elif chosen < 0.5:
            eager.call(rpc.PutRequest(key=key if chosen < 0.15 else b"%d" % random.randrange(40)))
        elif chosen < 0.7:
            eager.call(rpc.DeleteRangeRequest(**random.choice((ALL, {"key": key}, ALL | {"key": b"2"}))))
        elif chosen < 0.8:
            revision = eager.machine.current_revision(eager.transaction) - random.randrange(4)
            eager.apply((Kind.COMPACT, 0, 0, rpc.CompactionRequest(revision=revision).SerializeToString()))
        else:
            eager.step_compaction()
        lazy.apply_entry(eager.log[-1])
        if random.random() < 0.1:
            lazy.machine.background_step(lazy.transaction)
        check_tables(eager.transaction)
        assert lazy.machine.hash(lazy.transaction) == eager.machine.hash(eager.transaction)


def test_a_long_key_does_not_slow_other_ranges(monkeypatch):
    def counted_scan(*arguments, **options):
        for row in scan(*arguments, **options):
            rows.append(row)
            yield row

    replica, rows = after_a_deletion([long_key(1)]), []
    for number in range(1000):
        replica.call(rpc.PutRequest(key=b"k%03d" % number))
    scan = replica.transaction.scan
    monkeypatch.setattr(replica.transaction, "scan", counted_scan)
    monkeypatch.setattr(replica.transaction, "count_between", lambda *_: 1000)
    last = replica.call(rpc.RangeRequest(key=b"k", range_end=b"l", limit=1, sort_order="DESCEND"))
    assert last.kvs[0].key == b"k999"
    assert len(rows) < 500
