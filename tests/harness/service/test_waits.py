"""The table's judge finds what it should, and only that."""

import pytest

from tests.harness.service.table import NO_SPACE, NODE, PROXY, UNAVAILABLE, Column, Effect, Situation
from tests.harness.service.waits import SERVED, Attempt, judge, printed, worse

ONE_OUT = Situation(Effect.OUT, frozenset({"n1"}), strikes_leader=False, spares_majority=True)
ALL_FULL = Situation(Effect.FULL_DISK, frozenset({"n1", "n2", "n3"}), True, False)
ALL_SLOW = ALL_FULL._replace(effect=Effect.SLOW_DISK, sync_s=1.2)
MILD = ONE_OUT._replace(effect=Effect.MILD)
THIN_LINK = MILD._replace(lags=True)
FLAPPING = ONE_OUT._replace(recurs=True, lags=True)
LEADER_OUT = ONE_OUT._replace(strikes_leader=True)
REBOOTED = ALL_SLOW._replace(reboots=True, is_over=True)
ONE_LATE = ONE_OUT._replace(effect=Effect.SLOW_NETWORK, recurs=True)
GET = Column("get", PROXY)


def waits_of(situation, column, *attempts):
    return judge("row", situation, 0, 20, {column: [Attempt(*it) for it in attempts]})


@pytest.mark.parametrize(
    ("situation", "column", "attempts", "is_kept"),
    [
        (ONE_OUT, GET, [(0, 3, SERVED)], True),
        (ONE_OUT, GET, [(9, 12, SERVED)], False),
        (ONE_OUT, GET, [(0, 2, "timeout"), (2, 5, SERVED)], False),
        (ONE_OUT, GET, [(0,)], False),
        (MILD, GET, [(0, 3, SERVED)], True),
        (MILD, GET, [(0, 0.1, UNAVAILABLE), (0.2, 0.3, SERVED)], False),
        (
            ONE_OUT._replace(effect=Effect.LAG),
            Column("long keepalive", NODE, "n1"),
            [(0, 0.1, UNAVAILABLE)],
            False,
        ),
        (ONE_OUT._replace(is_over=True), GET, [(0, 3, SERVED)], False),
        (ONE_OUT, Column("put", NODE, "n1"), [(0, 1, UNAVAILABLE)], True),
        (ONE_OUT, Column("put", NODE, "n2"), [(0, 1, UNAVAILABLE)], False),
        (ALL_FULL, Column("put", PROXY), [(0, 1, NO_SPACE)], True),
        (ALL_FULL, Column("long keepalive", PROXY), [(0, 1, NO_SPACE)], False),
        (ALL_SLOW, Column("long keepalive", PROXY), [(0, 3, SERVED)], True),
        (ALL_SLOW, Column("short keepalive", PROXY), [(0, 3, SERVED)], False),
        (REBOOTED, GET, [(0, 5, SERVED)], True),
        (REBOOTED._replace(is_over=False), GET, [(0, 5, SERVED)], False),
        (REBOOTED._replace(reboots=False), GET, [(0, 5, SERVED)], False),
        (THIN_LINK, Column("put", NODE, "n1"), [(0, 4), (4, 9, "request timed out"), (9, 10, SERVED)], True),
        (THIN_LINK, Column("put", NODE, "n1"), [(0, 1, UNAVAILABLE), (1, 2, SERVED)], False),
        (THIN_LINK, Column("put", NODE, "n2"), [(0, 5, SERVED)], False),
        (THIN_LINK, Column("short keepalive", NODE, "n1"), [(0, 5, SERVED)], False),
        (FLAPPING, Column("get", NODE, "n1"), [(3, 8, SERVED)], True),
        (FLAPPING, Column("short keepalive", NODE, "n1"), [(3, 8, SERVED)], False),
        (FLAPPING, Column("readyz", NODE, "n1"), [(3, 8, SERVED)], False),
        (LEADER_OUT, Column("expiry", PROXY), [(4, 6, SERVED)], True),
        (LEADER_OUT, Column("expiry", PROXY), [(4, 8, SERVED)], False),
        (LEADER_OUT, GET, [(4, 6, SERVED)], False),
        (ONE_OUT, Column("expiry", PROXY), [(4, 6, SERVED)], False),
        (FLAPPING, GET, [(3, 8, SERVED)], False),
        (ONE_LATE, Column("watch", PROXY), [(0, 9, SERVED)], True),
        (ONE_LATE, Column("watch", PROXY), [(0, 16, SERVED)], False),
        (ONE_LATE, GET, [(0, 9, SERVED)], False),
    ],
)
def test_a_wait_is_held_against_its_cell(situation, column, attempts, is_kept):
    waits = waits_of(situation, column, *attempts)
    assert (not waits[0].problem, "!" not in printed(waits).splitlines()[-1]) == (is_kept, is_kept)


def test_only_a_clearly_longer_wait_is_worse():
    control, noisy, slow = (waits_of(ONE_OUT, GET, (0, it, SERVED)) for it in (0.1, 0.5, 2))
    assert worse(noisy, control) == []
    assert worse(slow, control) == ["row: get by proxy waited 2.0 s, and 0.1 s before"]
