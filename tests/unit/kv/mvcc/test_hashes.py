"""HashKV, against values that etcd 3.4 gave for the same history, and against itself during a compaction."""

import pytest

from raftd.kv.limits import Limits
from raftd.kv.mvcc import hashes
from raftd.kv.mvcc.hashes import HistoryHash
from raftd.kv.schema import tables
from raftd.shared.errors import COMPACTED, FUTURE_REVISION, Status
from raftd.shared.pb import rpc_pb2
from tests.support.kv.replica import Replica, replay


def filled() -> Replica:
    replica = Replica(Limits(compaction_step_rows=1))
    replica.call(rpc_pb2.LeaseGrantRequest(ID=-7, TTL=1000))
    for number in range(12):
        key = b"abc"[number % 3 : number % 3 + 1]
        replica.call(rpc_pb2.PutRequest(key=key, value=b"%d" % number, lease=-7 * (number % 2)))
    replica.call(rpc_pb2.DeleteRangeRequest(key=b"b"))
    return replica


def hash_kv(replica: Replica, revision: int) -> int:
    response = replica.call(rpc_pb2.HashKVRequest(revision=revision))
    assert isinstance(response, rpc_pb2.HashKVResponse)
    assert response.header.revision == replica.machine.current_revision(replica.transaction)
    assert response.compact_revision == replica.machine.compacted_revision(replica.transaction)
    assert response.hash_revision == (revision or response.header.revision)
    return response.hash


def compact(replica: Replica, revision: int) -> None:
    replica.call(rpc_pb2.CompactionRequest(revision=revision))


def test_hashes_equal_those_of_etcd() -> None:
    """etcd 3.4.23's answers for this history; revision -1 is not an error there, but the hash of nothing."""
    replica = filled()
    sums = {revision: hash_kv(replica, revision) for revision in (2, 7, 14, 0)}
    assert sums == {2: 1750265556, 7: 731356876, 14: 1256078535, 0: 1256078535}
    response = replica.call(rpc_pb2.HashKVRequest(revision=-1))
    assert isinstance(response, rpc_pb2.HashKVResponse)
    assert response.hash == 1084519789
    compact(replica, 9)
    assert (hash_kv(replica, 10), hash_kv(replica, 14)) == (2552133664, 1473392570)
    compact(replica, 14)
    assert hash_kv(replica, 0) == 2946333167
    replica.call(rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"z"))
    assert hash_kv(replica, 0) == 2705370113
    compact(replica, 15)
    assert hash_kv(replica, 0) == 1084519789


@pytest.mark.parametrize("compacted", range(1, 15))
def test_the_hash_does_not_depend_on_the_progress_of_a_compaction(compacted: int) -> None:
    """Hazard 31: two replicas at different steps must agree; so must one that lags in its log."""
    replica = filled()
    compact(replica, compacted)
    sums: dict[int, int] = {}
    while True:
        for revision in range(compacted + 1, 15):
            assert hash_kv(replica, revision) == sums.setdefault(revision, hash_kv(replica, revision))
        if not replica.compaction_pending():
            break
        replica.step_compaction()


@pytest.mark.parametrize("compacted", range(1, 14, 3))
def test_a_hash_can_be_computed_in_steps(compacted: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes and compaction steps between hashing steps do not affect the hash; a new compaction aborts
    it."""
    replica = filled()
    compact(replica, compacted)
    expected = hash_kv(replica, 14)
    monkeypatch.setattr(hashes, "_COLUMNS_PER_STEP", 1)
    monkeypatch.setattr(tables, "ROWS_IN_COLUMNS", 2)
    history, steps = HistoryHash(14), 0
    while (found := history.step(replica.transaction)) is None:
        steps += 1
        replica.step_compaction()
        replica.call(rpc_pb2.PutRequest(key=b"a", value=b"later"))
        replica.call(rpc_pb2.DeleteRangeRequest(key=b"c"))
    assert found.hash == expected
    assert found.compacted_revision == compacted
    assert steps > 3
    interrupted = HistoryHash(14)
    interrupted.step(replica.transaction)
    compact(replica, 14)
    with pytest.raises(Status, match="compacted"):
        interrupted.step(replica.transaction)


@pytest.mark.parametrize(
    ("revision", "error"), [(8, COMPACTED), (1, COMPACTED), (15, FUTURE_REVISION), (1 << 62, FUTURE_REVISION)]
)
def test_a_revision_that_has_no_hash(revision: int, error: tuple[int, str]) -> None:
    replica = filled()
    compact(replica, 9)
    with pytest.raises(Status) as refused:
        hash_kv(replica, revision)
    assert (refused.value.code, refused.value.text) == error


def test_replicas_of_one_log_have_equal_table_hashes() -> None:
    replica = filled()
    other = replay(replica.log, Limits(compaction_step_rows=1))
    before = replica.machine.hash(replica.transaction)
    assert before == other.machine.hash(other.transaction)
    assert before.header.revision == 14
    replica.call(rpc_pb2.LeaseGrantRequest(ID=1, TTL=1000))
    assert replica.machine.hash(replica.transaction).hash != before.hash
