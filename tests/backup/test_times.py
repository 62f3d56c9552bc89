"""Times as people type them."""

import time

import pytest

from clientctl.backup.times import format_time, parse_time

NOW_MS = 1_798_286_400_000  # 2026-12-26T12:00:00Z


@pytest.fixture(autouse=True)
def in_central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("2026-03-01T14:32:05.123Z", "2026-03-01T14:32:05.123Z"),
        ("2026-03-01 14:32 UTC", "2026-03-01T14:32:00.000Z"),
        ("2026-07-01 14:32", "2026-07-01T12:32:00.000Z"),
        ("2026-10-25T02:30+01:00", "2026-10-25T01:30:00.000Z"),
        ("9:15", "2026-12-26T08:15:00.000Z"),
        ("2026-03-01 9:15 utc", "2026-03-01T09:15:00.000Z"),
        ("yesterday 9:15", "2026-12-25T08:15:00.000Z"),
        ("15m ago", "2026-12-26T11:45:00.000Z"),
        ("1 day 2h30m ago", "2026-12-25T09:30:00.000Z"),
    ],
)
def test_accepted(text, meant):
    assert format_time(parse_time(text, NOW_MS)) == meant


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("2026-10-25 02:30", "occurred twice"),
        ("2026-03-29 02:30", "did not occur"),
        ("2026-03-01", "a whole day"),
        ("01/02/2026 10:00", "with the day or with the month"),
        ("14:32", "in the future"),
        ("15 ago", "not a duration"),
        ("99999w ago", "before 1970"),
        ("2026-03-01T14.30", "not a time"),
        ("9:15.30", "not a time"),
        ("15m", "not a time"),
        ("20260301", "not a time"),
    ],
)
def test_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        parse_time(text, NOW_MS)
