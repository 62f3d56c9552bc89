"""Which cluster a proxy follows after a recovery."""

import pytest

from proxyd.cluster.leader_table import FORMER_MEMBERS_S, ForeignCluster, LeaderTable, Replaced
from raftd.shared.history import History
from raftd.shared.pb.table_pb2 import TableMember, TableUpdate

N1, N2, ADDED = "127.0.0.1:2371", "127.0.0.1:2372", "127.0.0.1:2373"
ENDPOINTS = (N1, N2)
FIRST, STRANGER = History(1), History(2)
RESTORED, FORCED = FIRST.forked(3, 10), FIRST.forked(4, 20)


def update_of(history, *addresses, leader=1):
    members = [TableMember(id=int(it[-1]), client_urls=[f"http://{it}"]) for it in addresses]
    return TableUpdate(
        cluster_id=history.id,
        history=history.to_message(),
        member_id=members[0].id,
        term=1,
        leader=leader,
        members=members,
    )


def follows(table, address, history, now=0.0, **fields):
    with pytest.raises(ForeignCluster) as raised:
        table.observe(address, update_of(history, address, **fields), now)
    return raised.type is Replaced


def successor_of(previous, history, now=0.0):
    previous.lost(N1)
    assert follows(previous, N1, history, now)
    table = LeaderTable(endpoints=ENDPOINTS)
    table.succeed(previous, N1, update_of(history, N1), now)
    return table


@pytest.fixture
def table():
    """That of a proxy that has just restarted, because a cluster of three was restored on N1 alone."""
    first = LeaderTable(endpoints=ENDPOINTS)
    first.observe(N1, update_of(FIRST, N1, N2, ADDED), 0.0)
    return successor_of(first, RESTORED)


def test_a_stale_node_that_answers_first_does_not_take_the_proxy_back(table):
    assert not follows(table, N2, FIRST, leader=0)
    table.lost(N1)
    assert follows(table, N2, FIRST, leader=0)


def test_another_cluster_in_the_place_of_the_successor_is_followed_at_once(table):
    assert follows(table, N1, FIRST)


def test_a_new_cluster_is_followed_at_an_endpoint_that_was_only_listed(table):
    table.lost(N1)
    assert follows(table, N2, STRANGER)


def test_former_members_are_dialed_only_while_no_node_is_reachable(table):
    assert table.addresses_after_recovery(0.0) == [N1]
    changed = table.changed
    table.lost(N1)
    assert changed.is_set()
    assert table.addresses_after_recovery(0.0) == [ADDED]
    table.observe(N1, update_of(RESTORED, N1), 0.0)
    assert table.addresses_after_recovery(0.0) == []
    assert not follows(table, ADDED, FIRST)


@pytest.mark.parametrize("history", [FIRST, FORCED, RESTORED.forked(5, 30)])
def test_a_related_cluster_is_followed_at_a_former_member_once_it_has_a_leader(table, history):
    table.lost(N1)
    assert not follows(table, ADDED, history, leader=0)
    assert follows(table, ADDED, history)


def test_a_stranger_at_a_former_member_is_not_followed(table):
    table.lost(N1)
    assert not follows(table, ADDED, STRANGER)


def test_former_members_are_remembered_over_several_recoveries_but_not_forever(table):
    table = successor_of(table, STRANGER)
    table.lost(N1)
    assert table.addresses_after_recovery(FORMER_MEMBERS_S - 1) == [ADDED]
    assert follows(table, ADDED, FORCED, FORMER_MEMBERS_S - 1)
    assert table.addresses_after_recovery(FORMER_MEMBERS_S) == []
    assert not follows(table, ADDED, FORCED, FORMER_MEMBERS_S)


@pytest.fixture
def alone():
    """The table of a proxy that has only ever seen a member at N1."""
    table = LeaderTable(endpoints=ENDPOINTS)
    table.observe(N1, update_of(FORCED, N1), 0.0)
    return table


@pytest.mark.parametrize("history", [STRANGER, FIRST, RESTORED])
def test_a_new_cluster_is_followed_at_an_endpoint_that_never_answered(alone, history):
    assert not follows(alone, N2, history, 1.0)  # the leader's death is not known yet
    alone.observe(N1, update_of(FORCED, N1), 1.01)
    alone.lost(N1)
    assert follows(alone, N2, history, 2.0)


def test_a_new_cluster_is_followed_after_a_lost_minority_has_stopped(alone):
    assert not follows(alone, N2, STRANGER, 1.0)
    alone.observe(N1, update_of(FORCED, N1, leader=0), 60.0)
    alone.lost(N1)
    assert follows(alone, N2, STRANGER, 61.0)


def test_a_cluster_that_ran_beside_this_one_at_a_wrong_endpoint_is_never_followed(alone):
    assert not follows(alone, N2, STRANGER, 1.0)
    alone.observe(N1, update_of(FORCED, N1), 2.0)
    alone.lost(N1)
    assert not follows(alone, N2, STRANGER, 3.0)
    table = successor_of(alone, RESTORED, 4.0)
    table.lost(N1)
    assert not follows(table, N2, STRANGER, 5.0)
    assert follows(table, N2, History(9), 6.0)
