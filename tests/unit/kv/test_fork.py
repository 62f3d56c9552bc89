"""A member's tables remember which clusters it descends from."""

from raftd.kv.fork import begin_lineage, read_lineage
from raftd.shared.lineage import Lineage
from tests.support.kv.replica import Replica


def test_each_fork_is_read_back_with_all_its_ancestors():
    tables, lineage = Replica().transaction, Lineage(1)
    assert read_lineage(tables, 1) == lineage
    for cluster_id, revision in ((2, 50), (3, 80)):
        begin_lineage(tables, lineage := lineage.forked(cluster_id, revision))
        assert read_lineage(tables, cluster_id) == lineage
