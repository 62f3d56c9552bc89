"""What the leader table concludes from the updates of nodes, without I/O."""

import pytest
import trio

from proxyd.cluster.leader_table import Leader, LeaderTable
from proxyd.cluster.node_view import NodeView
from proxyd.cluster.succession import ForeignCluster
from raftd.shared.pb.table_pb2 import TableMember, TableUpdate

N1, N2, N3 = "127.0.0.1:2371", "127.0.0.1:2372", "127.0.0.1:2373"
IDS = {N1: 1, N2: 2, N3: 3}


def say(
    table: LeaderTable,
    address: str,
    term: int,
    leader: int,
    *,
    now: float = 0.0,
    commit: int = 100,
    applied: int = 100,
    cluster_id: int = 7,
    members: tuple[int, ...] = (),
    leaving: bool = False,
    pause_ms: int = 0,
) -> None:
    update = TableUpdate(
        cluster_id=cluster_id,
        member_id=IDS[address],
        term=term,
        leader=leader,
        commit_index=commit,
        applied_index=applied,
        election_timeout_ms=300,
        leaving=leaving,
        pause_ms=pause_ms,
        members=[
            TableMember(id=member, name=f"n{member}", client_urls=[f"http://127.0.0.1:{2370 + member}"])
            for member in members
        ],
    )
    table.observe(address, update, now)


def view(table: LeaderTable, address: str) -> NodeView:
    return next(view for view in table.live_nodes() if view.address == address)


def test_the_highest_term_wins() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    say(table, N2, 6, 3)
    assert table.leader == Leader(3, 6)
    say(table, N1, 5, 1)
    assert table.leader == Leader(3, 6)


def test_a_stale_leader_does_not_come_back_when_the_new_one_is_lost() -> None:
    """A leader that was cut off still reports its old term, which is ignored."""
    table = LeaderTable()
    say(table, N1, 5, 1)
    say(table, N3, 6, 3)
    table.on_lost(N3)
    assert table.leader is None
    say(table, N1, 5, 1)
    assert table.leader is None
    say(table, N2, 7, 2)
    assert table.leader == Leader(2, 7)


def test_a_leader_that_steps_down_leads_no_more_whatever_followers_still_say() -> None:
    table = LeaderTable()
    for address in IDS:
        say(table, address, 5, 1)
    say(table, N1, 5, 0)
    assert table.leader is None
    say(table, N2, 5, 1)
    assert table.leader is None
    # The transfer has failed, and it continues leading.
    say(table, N1, 5, 1)
    assert table.leader == Leader(1, 5)


def test_a_leader_is_known_from_a_follower_before_its_own_stream_is_open() -> None:
    table = LeaderTable()
    say(table, N2, 5, 1, members=(1, 2, 3))
    assert table.leader == Leader(1, 5)
    assert table.leader_address() == N1


def test_a_new_leader_is_known_from_a_follower_before_its_own_update() -> None:
    """The last thing it has said may be that there is no leader: then it was a candidate."""
    table = LeaderTable()
    say(table, N3, 6, 0)
    say(table, N2, 6, 3)
    assert table.leader == Leader(3, 6)


def test_a_leader_that_resigned_while_it_was_not_heard() -> None:
    table = LeaderTable()
    for address in IDS:
        say(table, address, 5, 1)
    table.on_lost(N1)
    assert table.leader == Leader(1, 5)
    say(table, N1, 5, 0)
    assert table.leader is None


def test_the_end_of_an_older_term_does_not_hide_that_the_leader_has_resigned() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    say(table, N3, 6, 3)
    say(table, N2, 6, 3)
    say(table, N3, 6, 0)
    say(table, N1, 6, 0)
    assert table.leader is None


def test_a_candidate_does_not_hide_the_leader_of_the_term_before() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    say(table, N2, 6, 0)
    assert table.leader == Leader(1, 5)


def test_of_several_addresses_of_one_node_the_live_one_is_dialled() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    IDS["localhost:2371"] = 1
    say(table, "localhost:2371", 5, 1)
    del IDS["localhost:2371"]
    assert table.leader_address() == N1
    assert len(table.live_nodes()) == 1
    table.on_lost(N1)
    assert table.leader_address() == "localhost:2371"


def test_a_node_is_silent_once_its_heartbeat_is_an_election_timeout_overdue() -> None:
    table = LeaderTable()
    say(table, N2, 5, 1, now=10.0)
    assert table.is_usable(view(table, N2), 10.29)
    assert not table.is_usable(view(table, N2), 10.41)


def test_a_node_is_behind_by_time_and_not_by_entries() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1, commit=9_000, applied=9_000)
    for now, applied, is_usable in (0.2, 1, True), (0.4, 8_999, False), (0.5, 9_000, True):
        say(table, N2, 5, 1, commit=9_000, applied=applied, now=now)
        assert table.is_usable(view(table, N2), now) == is_usable


def test_a_node_that_leaves_is_not_healthy() -> None:
    table = LeaderTable()
    say(table, N2, 5, 1, leaving=True)
    assert not table.is_usable(view(table, N2), 0.0)


def test_a_node_of_another_cluster_is_refused_and_changes_nothing() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    with pytest.raises(ForeignCluster, match="cluster 8, but this proxyd serves cluster 7"):
        say(table, N2, 9, 2, cluster_id=8)
    assert table.leader == Leader(1, 5)
    assert len(table.live_nodes()) == 1


def test_members_that_no_configured_address_speaks_for() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1, members=(1, 2, 3))
    assert table.addresses_of_missing_members([N1]) == [N2, N3]
    assert table.addresses_of_missing_members([N1, N2]) == [N3]
    IDS["localhost:2372"] = 2
    say(table, "localhost:2372", 5, 1)
    del IDS["localhost:2372"]
    assert table.addresses_of_missing_members([N1, "localhost:2372"]) == [N3]
    table.on_lost("localhost:2372")
    assert table.addresses_of_missing_members([N1, "localhost:2372"]) == [N3]


TUNNEL, MOVED = "localhost:9002", "10.0.0.2:2379"


@pytest.mark.parametrize(
    ("reports", "dialled"),
    [
        pytest.param([(N1, 1, N2), (TUNNEL, 2, N2)], [], id="only ever through its tunnel"),
        pytest.param([(TUNNEL, 2), (N1, 1, N2)], [], id="its first URLs"),
        pytest.param([(N1, 1, N2)], [N2], id="never reached"),
        pytest.param([(N2, 2, N2), (TUNNEL, 2, N2)], [N2], id="has answered there"),
        pytest.param([(N2, 3, N2), (TUNNEL, 2, N2)], [], id="another member has answered there"),
        pytest.param([(TUNNEL, 2, N2), (N1, 1, MOVED)], [MOVED], id="has moved"),
        pytest.param([(TUNNEL, 2, N2), (N1, 1, MOVED), (N1, 1, N2)], [N2], id="has moved back"),
        pytest.param([(TUNNEL, 2, N2), (N1, 1, N2, MOVED)], [MOVED], id="has gained a URL"),
        pytest.param([(TUNNEL, 2, N2), (TUNNEL, 3, N2)], [N2], id="a balancer has chosen another"),
    ],
)
def test_a_lost_member_is_looked_for_only_on_evidence_of_a_move(reports, dialled):
    """A report is an address, the member that answers there, and what it knows member 2 to advertise."""
    table = LeaderTable()
    for address, member_id, *advertised in reports:
        member = TableMember(id=2, client_urls=[f"http://{it}" for it in advertised])
        table.observe(address, TableUpdate(member_id=member_id, members=[member]), 0.0)
    table.on_lost(TUNNEL)
    table.forget(N2)
    assert table.addresses_of_missing_members([N1, TUNNEL]) == dialled


def test_a_node_with_two_addresses_is_used_at_one_for_as_long_as_that_works(monkeypatch) -> None:
    """After a restart it answers both through its tunnel and at the address that it advertises."""
    tunnel, table = "localhost:9001", LeaderTable()
    monkeypatch.setitem(IDS, tunnel, 1)

    def used() -> set[str]:
        return {table.write_address(), table.view_of(1).address, *(it.address for it in table.live_nodes())}

    for now, address in enumerate([tunnel, N1] * 2):
        say(table, address, 5, 1, now=now / 10)
        assert used() == {tunnel}
    table.on_silent(tunnel)
    assert used() == {N1}


async def test_changes_wake_those_who_wait_and_progress_does_not() -> None:
    table = LeaderTable()
    say(table, N1, 5, 1)
    before = table.changed
    say(table, N1, 5, 1, commit=101, applied=101)
    assert not before.is_set()
    say(table, N1, 6, 1)
    assert before.is_set()


async def test_what_depends_on_the_table_ends_with_the_change_or_does_not_begin() -> None:
    table = LeaderTable()
    with trio.fail_after(5):
        for _ in range(2):
            with table.as_long_as(lambda: table.leader is None):
                say(table, N1, 5, 1)
                await trio.sleep_forever()


def test_an_announced_pause_is_not_silence():
    table = LeaderTable()
    say(table, N1, 5, 1, pause_ms=400)
    assert [table.health(view(table, N1), now).value for now in (0.7, 0.9)] == ["healthy", "silent"]
    say(table, N1, 5, 1, now=1.0)
    assert table.health(view(table, N1), 1.5).value == "silent"
