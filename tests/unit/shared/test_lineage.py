"""How lineages are related, and how that travels in snapshots and in the leader table."""

import math

import msgpack
import pytest

from raftd.shared.errors import Status
from raftd.shared.lineage import (
    ANCESTORS_MAX,
    CLUSTER_METADATA,
    Fork,
    Lineage,
    ancestors_in,
    check_lineage,
)
from raftd.shared.pb.table_pb2 import TableUpdate

GRANDCHILD = Lineage(1).forked(2, 50).forked(3, 70)


def test_a_lineage_shares_its_ancestors_revisions_up_to_each_fork():
    assert [GRANDCHILD.shared_with(other) for other in (3, 2, 1, 4)] == [math.inf, 70, 50, 0]


def test_a_fork_before_the_parents_own_shares_less_with_the_grandparent():
    assert Lineage(1).forked(2, 50).forked(3, 20).ancestors == (Fork(2, 20), Fork(1, 20))


def test_old_ancestors_are_forgotten():
    lineage = Lineage(1)
    for number in range(2, 100):
        lineage = lineage.forked(number, number)
    assert (len(lineage.ancestors), lineage.shared_with(98), lineage.shared_with(1)) == (ANCESTORS_MAX, 99, 0)


def test_a_snapshot_that_etcd_has_continued_forks_where_it_was_saved():
    assert ancestors_in(GRANDCHILD.encode(80), 200)[0] == Fork(3, 80)


@pytest.mark.parametrize("record", [b"", b"\xc1", *map(msgpack.packb, (7, [7], [[1]], [["a", "b"]], None))])
def test_an_unreadable_record_gives_no_ancestors(record):
    assert ancestors_in(record, 10) == ()


def test_the_leader_table_carries_a_lineage():
    assert Lineage.of_table(TableUpdate(cluster_id=3, history=GRANDCHILD.to_message())) == GRANDCHILD


def test_a_stream_of_another_lineage_is_refused():
    check_lineage({}, 3)
    check_lineage({CLUSTER_METADATA: "3"}, 3)
    with pytest.raises(Status, match="restored or replaced"):
        check_lineage({CLUSTER_METADATA: "2"}, 3)
