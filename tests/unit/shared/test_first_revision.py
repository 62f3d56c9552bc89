"""The revision at which a cluster continues after a recovery."""

import pytest

from raftd.shared.first_revision import EPOCH_S, first_revision

YEAR_S = 365.25 * 86400
NOW_S = EPOCH_S + YEAR_S


@pytest.mark.parametrize("years", [0.1, 1, 30, 60])
def test_lua_clients_can_represent_the_revision_for_decades(years):
    revision = first_revision(5, EPOCH_S + years * YEAR_S) + 1
    assert f"{revision:.14g}" == str(revision)


@pytest.mark.parametrize("saved", [5, first_revision(5, NOW_S - 60), int((NOW_S - 60) * 1e6)])
def test_a_second_restore_of_one_snapshot_is_above_all_writes_since_the_first(saved):
    first = first_revision(saved, NOW_S)
    assert saved < first < first + 3600 * 20_000 < first_revision(saved, NOW_S + 3600)


@pytest.mark.parametrize("now_s", [0, EPOCH_S, NOW_S - 60])
def test_a_slow_clock_neither_lowers_the_revision_nor_adds_digits(now_s):
    reached = first_revision(5, NOW_S)
    assert reached + 10**6 < first_revision(reached, now_s) < 10**14
