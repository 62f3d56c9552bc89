"""Which cluster a proxy follows after a recovery."""

import pytest

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.succession import ForeignCluster, Replaced
from raftd.shared.lineage import Lineage
from raftd.shared.pb.table_pb2 import TableMember, TableUpdate

N1, N2, ADDED = "127.0.0.1:2371", "127.0.0.1:2372", "127.0.0.1:2373"
ENDPOINTS = (N1, N2)
FIRST, UNRELATED = Lineage(1), Lineage(2)
RESTORED, FORCED = FIRST.forked(3, 10), FIRST.forked(4, 20)


def update_of(lineage, *addresses, leader=1):
    members = [TableMember(id=int(it[-1]), client_urls=[f"http://{it}"]) for it in addresses]
    return TableUpdate(
        cluster_id=lineage.id,
        history=lineage.to_message(),
        member_id=members[0].id,
        term=1,
        leader=leader,
        members=members,
    )


def follows(table, address, lineage, now=0.0, **fields):
    with pytest.raises(ForeignCluster) as raised:
        table.observe(address, update_of(lineage, address, **fields), now)
    return raised.type is Replaced


def successor_of(previous, lineage, now=0.0):
    previous.on_lost(N1)
    assert follows(previous, N1, lineage, now)
    table = LeaderTable(endpoints=ENDPOINTS)
    table.start_from_successor(previous, N1, update_of(lineage, N1), now)
    return table


@pytest.fixture
def table():
    """That of a proxy that has just restarted, because a cluster of three was restored on N1 alone."""
    first = LeaderTable(endpoints=ENDPOINTS)
    first.observe(N1, update_of(FIRST, N1, N2, ADDED), 0.0)
    return successor_of(first, RESTORED)


def test_a_stale_node_that_answers_first_does_not_take_the_proxy_elsewhere(table):
    assert not follows(table, N2, FORCED, leader=0)
    table.on_lost(N1)
    assert follows(table, N2, FORCED, leader=0)


@pytest.mark.parametrize("lineage", [FIRST, UNRELATED])
def test_another_cluster_in_the_place_of_the_successor_is_followed_at_once(table, lineage):
    assert follows(table, N1, lineage)


@pytest.mark.parametrize("lineage", [FIRST, UNRELATED], ids=["abandoned", "empty"])
def test_a_cluster_that_is_away_is_not_left_for_one_at_other_addresses(table, lineage):
    table.on_lost(N1)
    for now in (0.0, 1e6):
        assert not follows(table, N2, lineage, now)
        assert not follows(table, ADDED, lineage, now)


def test_a_restore_that_was_undone_stays_abandoned(table):
    table = successor_of(table, FIRST)
    table.on_lost(N1)
    assert not follows(table, N2, RESTORED)
    assert follows(table, N2, FORCED)


@pytest.mark.parametrize("lineage", [FIRST, UNRELATED], ids=["abandoned", "empty"])
def test_a_cluster_is_gone_once_another_has_answered_in_the_place_of_its_majority(lineage):
    table = LeaderTable(endpoints=ENDPOINTS)
    own = update_of(RESTORED, N1, N2, ADDED)
    table.observe(N1, own, 0.0)
    table.on_lost(N1)
    assert not follows(table, N1, lineage)
    table.observe(N1, own, 1.0)
    table.on_lost(N1)
    assert not follows(table, ADDED, lineage)
    assert not follows(table, N2, Lineage(9))
    assert follows(table, N2, lineage)


def test_a_member_is_displaced_at_the_address_that_the_proxy_dials():
    table = LeaderTable(endpoints=["alias:2379"])
    table.observe("alias:2379", update_of(FIRST, N1), 0.0)
    table.on_lost("alias:2379")
    with pytest.raises(Replaced):
        table.observe("alias:2379", update_of(UNRELATED, N1), 1.0)


def test_the_address_of_a_successor_is_watched_once(table):
    assert table.addresses_after_recovery() == [N1]
    changed = table.changed
    table.on_lost(N1)
    assert changed.is_set()
    assert table.addresses_after_recovery() == []


@pytest.fixture
def alone():
    """The table of a proxy that has only ever seen a member at N1."""
    table = LeaderTable(endpoints=ENDPOINTS)
    table.observe(N1, update_of(FORCED, N1), 0.0)
    return table


def test_a_restored_cluster_is_followed_at_an_endpoint_that_never_answered(alone):
    assert not follows(alone, N2, RESTORED, 1.0)  # the leader's death is not known yet
    alone.observe(N1, update_of(FORCED, N1), 1.01)
    alone.on_lost(N1)
    assert follows(alone, N2, RESTORED, 2.0)


def test_a_restored_cluster_is_followed_after_a_lost_minority_has_stopped(alone):
    assert not follows(alone, N2, RESTORED, 1.0)
    alone.observe(N1, update_of(FORCED, N1, leader=0), 60.0)
    alone.on_lost(N1)
    assert follows(alone, N2, RESTORED, 61.0)


def test_a_cluster_that_ran_beside_this_one_at_a_wrong_endpoint_is_never_followed(alone):
    copy = UNRELATED.forked(8, 5)
    assert not follows(alone, N2, copy, 1.0)
    alone.observe(N1, update_of(FORCED, N1), 2.0)
    alone.on_lost(N1)
    assert not follows(alone, N2, copy, 3.0)
    table = successor_of(alone, RESTORED, 4.0)
    table.on_lost(N1)
    assert not follows(table, N2, copy, 5.0)
    assert follows(table, N2, UNRELATED.forked(9, 5), 6.0)


@pytest.mark.parametrize(
    ("lineage", "policy", "is_followed"),
    [(UNRELATED, 0, False), (UNRELATED.forked(5, 1), 0, False), (UNRELATED, 1, True), (RESTORED, 0, True)],
    ids=["empty", "another's backup", "with users", "own backup"],
)
def test_a_cluster_with_users_is_not_left_for_an_unrelated_one_without(lineage, policy, is_followed):
    table, own, other = LeaderTable(endpoints=ENDPOINTS), update_of(FIRST, N1), update_of(lineage, N1)
    own.policy, other.policy = 7, policy
    table.observe(N1, own, 0.0)
    table.on_lost(N1)
    with pytest.raises(ForeignCluster) as raised:
        table.observe(N1, other, 1.0)
    assert (raised.type is Replaced) == is_followed


@pytest.mark.parametrize(
    ("lineage", "has_answered", "is_followed"),
    [(UNRELATED, False, False), (UNRELATED, True, False), (RESTORED, False, False), (RESTORED, True, True)],
    ids=["unrelated", "unrelated at a reused address", "copy", "restored in place"],
)
def test_an_advertised_address_shows_a_successor_only_in_a_members_place(lineage, has_answered, is_followed):
    table = LeaderTable(endpoints=ENDPOINTS)
    for address in (N1, ADDED) if has_answered else (N1,):
        table.observe(address, update_of(FIRST, ADDED), 0.0)
        table.on_lost(address)
    assert follows(table, ADDED, lineage) == is_followed


@pytest.mark.parametrize("lineage", [UNRELATED, UNRELATED.forked(5, 10)], ids=["bootstrapped", "restored"])
def test_an_unrelated_cluster_at_the_addresses_that_the_members_have_left_is_never_followed(lineage):
    table, moved = LeaderTable(endpoints=ENDPOINTS), ["10.0.0.1:2371", "10.0.0.2:2372"]

    def hear(addresses, now):
        for first, second in (addresses, addresses[::-1]):
            table.observe(first, update_of(FIRST, first, second), now)

    hear(ENDPOINTS, 0.0)
    for address in ENDPOINTS:
        table.on_lost(address)
    hear(moved, 10.0)
    assert not any(follows(table, address, lineage, 10.0) for address in ENDPOINTS)
    hear(moved, 20.0)
    for address in moved:
        table.on_lost(address)
    assert not any(follows(table, address, lineage, 21.0) for address in ENDPOINTS)


def test_an_unrelated_cluster_at_advertised_addresses_displaces_no_member_behind_a_tunnel():
    advertised = [f"10.0.0.1:237{it}" for it in (1, 2, 3)]
    table = LeaderTable(endpoints=(N1, N2, ADDED))
    for number, tunnel in enumerate(table.endpoints):
        table.observe(tunnel, update_of(FIRST, *advertised[number:], *advertised[:number]), 0.0)
        table.on_lost(tunnel)
    assert not any(follows(table, address, UNRELATED) for address in (*advertised, N1))
    assert follows(table, N2, UNRELATED)


def test_the_places_of_a_successor_are_remembered_even_if_it_is_gone_before_the_switch():
    """Its members advertise addresses that lead elsewhere."""
    first, advertised = LeaderTable(endpoints=ENDPOINTS), [f"10.0.0.1:237{it}" for it in (1, 2, 3)]
    first.observe(N1, update_of(FIRST, N1, N2, ADDED), 0.0)
    first.on_lost(N1)
    assert follows(first, N2, RESTORED)
    table = LeaderTable(endpoints=ENDPOINTS)
    table.start_from_successor(first, N1, update_of(RESTORED, *advertised), 0.0)
    table.on_lost(N1)
    assert [follows(table, address, UNRELATED) for address in ENDPOINTS] == [False, True]


@pytest.mark.parametrize("end", [LeaderTable.on_lost, LeaderTable.forget])
def test_a_path_that_breaks_as_its_node_stops_is_not_broken_after_the_restart(end):
    table = LeaderTable(endpoints=ENDPOINTS)
    table.observe(N1, update_of(FIRST, N1), 0.0)
    end(table, N1)
    table.on_path_checked(N1, is_broken=True)
    table.observe(N1, update_of(FIRST, N1), 1.0)
    assert table.reaches_leader


@pytest.mark.parametrize(
    ("address", "is_followed"),
    [(N2, True), ("tunnel:1", True), ("elsewhere:1", False)],
    ids=["advertised", "where a member has answered", "neither"],
)
def test_a_restored_cluster_that_ran_beside_this_one_is_followed_only_in_a_members_place(
    address, is_followed
):
    table, own = LeaderTable(endpoints=(N1, address)), update_of(FIRST, N1, N2, ADDED)
    table.observe("tunnel:1", update_of(FIRST, ADDED, N1, N2), 0.0)
    table.on_lost("tunnel:1")
    table.observe(N1, own, 0.0)
    copy = update_of(UNRELATED.forked(8, 5), N1)
    with pytest.raises(ForeignCluster):
        table.observe(address, copy, 1.0)
    table.observe(N1, own, 60.0)
    table.on_lost(N1)
    with pytest.raises(ForeignCluster) as raised:
        table.observe(address, copy, 61.0)
    assert (raised.type is Replaced) == is_followed


def test_half_of_the_members_are_no_majority():
    table = LeaderTable(endpoints=ENDPOINTS)
    table.observe(N1, update_of(FIRST, N1, N2, ADDED, "127.0.0.1:2374"), 0.0)
    table.on_lost(N1)
    assert [follows(table, address, UNRELATED) for address in ENDPOINTS] == [False, True]


def test_an_unrelated_cluster_displaces_nobody_while_no_member_has_an_address():
    table, own = LeaderTable(endpoints=ENDPOINTS), update_of(FIRST, N1)
    own.members[0].ClearField("client_urls")
    table.observe(N1, own, 0.0)
    table.on_lost(N1)
    assert not follows(table, N2, UNRELATED)


def test_a_node_has_not_left_an_address_whose_next_report_was_not_yet_due():
    table = LeaderTable(endpoints=(N1, "alias:2379"))
    table.observe("alias:2379", update_of(FIRST, N1), 0.0)
    table.observe(N1, update_of(FIRST, N1), table.pause_s("alias:2379") + table.election_timeout_s)
    for address in table.endpoints:
        table.on_lost(address)
    with pytest.raises(Replaced):
        table.observe("alias:2379", update_of(UNRELATED, N1), 60.0)
