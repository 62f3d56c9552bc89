"""Times as people type them."""

import time

import pytest

from clientctl.tools.backup.times import format_time, parse_time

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
        ("2026-03-01 2:32:10.123456 PM UTC", "2026-03-01T14:32:10.123Z"),
        ("yesterday 2:32:10.123456 pm", "2026-12-25T13:32:10.123Z"),
        ("12:05 AM UTC", "2026-12-26T00:05:00.000Z"),
        ("2026-03-01 12pm UTC", "2026-03-01T12:00:00.000Z"),
        ("20260301T143205Z", "2026-03-01T14:32:05.000Z"),
        ("2026-03-01T14", "2026-03-01T13:00:00.000Z"),
        ("2026-03-01T14:32-05", "2026-03-01T19:32:00.000Z"),
        ("Mar 01 14:32:05", "2026-03-01T13:32:05.000Z"),
        ("Dec 27 14:32:05.123456", "2025-12-27T13:32:05.123Z"),
        ("2026-03-01T14:32:05+0100", "2026-03-01T13:32:05.000Z"),
        ("1772375525.123456", "2026-03-01T14:32:05.123Z"),
        ("@1772375525", "2026-03-01T14:32:05.000Z"),
        ("Sun 2026-03-01 14:32:05 UTC", "2026-03-01T14:32:05.000Z"),
        ("Sun 2026-03-01 14:32:05 +03; 9 months ago", "2026-03-01T11:32:05.000Z"),
        ("Sun 2026-10-25 02:30:00 CEST", "2026-10-25T00:30:00.000Z"),
        ("Sun 2026-10-25 02:30:00 CET", "2026-10-25T01:30:00.000Z"),
        ("Sat Mar  1 14:32:05 CET 2025", "2025-03-01T13:32:05.000Z"),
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
        ("01/02/2026 10:00", "with the day or the month"),
        ("14:32", "in the future"),
        ("15 ago", "not a duration"),
        ("99999w ago", "before 1970"),
        ("2026-03-01T14.30", "not a time"),
        ("9:15.30", "not a time"),
        ("2026-03-01T14-05", "not a time"),
        ("2026-03-01T14-05-33", "not a time"),
        ("2026-03-01 14:32 PM", "not a time"),
        ("2026-03-01 14:32:10.123456 or so UTC", "not a time"),
        ("2026-03-01 14:32 IST", "not this machine's time zone"),
        ("Mon 2026-03-01 14:32", "wrong weekday"),
        ("15m", "not a time"),
        ("20260301", "not a time"),
    ],
)
def test_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        parse_time(text, NOW_MS)
