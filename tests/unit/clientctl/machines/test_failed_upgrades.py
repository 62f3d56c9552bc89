"""Sequences of upgrades and rollbacks in which something fails."""

import pytest

from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT
from tests.unit.clientctl.machines.observations import MACHINES, NODES
from tests.unit.clientctl.machines.simulation import A, B, C, Cluster

N1, N2, N3 = NODE_UNITS = [f"raftd@{name}" for name in NODES]
ALL = list(MACHINES)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Cluster(tmp_path, monkeypatch)


def test_an_uploader_that_was_left_behind_does_not_choose_the_release_to_roll_back_to(cluster):
    cluster.is_backup_down = True
    assert cluster.upgrade(B)
    cluster.is_backup_down, cluster.crashes = False, {(N1, C)}
    assert cluster.upgrade(C)
    assert (cluster.roll_back(), cluster.on(B), cluster.started) == ("", ALL, [(BACKUP_UNIT, B)])


def test_a_rollback_returns_to_the_release_on_which_a_proxy_was_left(cluster):
    cluster.crashes = {("proxyd", B), ("proxyd", C)}
    assert cluster.upgrade(B)
    assert cluster.upgrade(C)
    assert (cluster.roll_back(), set(cluster.running.values())) == ("", {A})


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_node_that_hangs_on_the_release_fails_each_attempt(cluster, is_stopped):
    cluster.hangs = {(N1, B)}
    if is_stopped:
        cluster.running[N1] = ""
    for _ in range(2):
        assert f"{B} remains on n1;" in cluster.upgrade(B)
        assert cluster.on(B) == ["n1"]


def test_nothing_restarts_after_a_proxy_that_was_started_on_the_release_and_hangs(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, monkeypatch, backup_on="app")
    cluster.hangs = {("proxyd", B)}
    cluster.running["proxyd"] = ""
    assert "p1 does not serve" in cluster.upgrade(B)
    assert (cluster.running[BACKUP_UNIT], cluster.on(A)) == (A, ["app"])


@pytest.mark.parametrize("hanging", [[N1, N2], NODE_UNITS])
def test_nodes_that_hang_on_the_former_release_leave_the_new_one_installed(cluster, hanging):
    cluster.hangs = {(unit, A) for unit in hanging}
    assert cluster.upgrade(B)
    assert (cluster.on(B), cluster.started) == (ALL, [])


def test_an_uploader_does_not_keep_its_proxy_on_the_release(cluster):
    cluster.crashes = {(N1, B)}
    cluster.running[BACKUP_UNIT] = ""
    assert cluster.upgrade(B)
    assert cluster.on(A) == ALL


def test_an_upgrade_to_where_an_unfinished_one_began_is_a_rollback(cluster):
    cluster.crashes = {("proxyd", B)}
    assert cluster.upgrade(B)
    cluster.is_backup_down = True
    assert cluster.upgrade(A)
    cluster.is_backup_down = False
    assert (cluster.roll_back(), cluster.on(A), cluster.started) == ("", ALL, [])


@pytest.mark.parametrize(("units", "restarted"), [(["proxyd"], NODE_UNITS), (NODE_UNITS, [])])
def test_a_rollback_does_not_repeat_the_setting_that_has_failed(cluster, units, restarted):
    cluster.pending = set(units)
    assert cluster.upgrade(B)
    assert (cluster.roll_back(), cluster.started) == ("", [(unit, A) for unit in restarted])


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_resumed_upgrade_is_rolled_back_only_if_it_was_confirmed(cluster, is_confirmed):
    cluster.crashes = {("proxyd", B)}
    cluster.upgrade(B)
    cluster.upgrade(B, is_confirmed=is_confirmed)
    assert ("changed no server" in cluster.roll_back()) != is_confirmed


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_node_that_is_down_returns_to_the_last_release_that_all_ran(cluster, is_dead):
    """An interrupted upgrade has left B installed."""
    cluster.crashes = {(N1, B), (N1, C), *[(N1, A)] * is_dead}
    for name in MACHINES:
        cluster.installed[name] = B
        cluster.stored[name].add(B)
        cluster.records[name] = {"before": A, "after": B, "number": 1, "others": []}
    cluster.running[N1] = ""
    assert f"no server is left on {C}" in cluster.upgrade(C)
    assert (cluster.on(A), cluster.running[N1]) == (ALL, "" if is_dead else A)


def test_a_node_that_starts_on_no_release_does_not_undo_a_rollback(cluster):
    assert not cluster.upgrade(B)
    cluster.running[N3], cluster.crashes = "", {(N3, A), (N3, B)}
    assert "n1, n2 must be restarted" in cluster.roll_back()
    assert (cluster.on(A), cluster.started) == (ALL, [(N3, A)])
    cluster.crashes.clear()
    assert (cluster.roll_back(), set(cluster.running.values())) == ("", {A})


def test_a_node_that_ran_and_fails_in_a_rollback_undoes_it(cluster):
    assert not cluster.upgrade(B)
    cluster.crashes = {(N1, A)}
    assert "the rollback has failed" in cluster.roll_back()
    assert (cluster.on(B), set(cluster.running.values())) == (ALL, {B})
