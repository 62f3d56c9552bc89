"""`Client.every`, at a raftd and at an etcd, with a wall clock that the tests set."""

import asyncio
import gc
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
import pytz
import trio

from clientctl import aio, schedule, sync
from clientctl.client import Client
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.recipes.due_times import Times
from raftd.testing import Cluster
from tests.support.interruptions import at_line
from tests.support.waiting import BOUND_S, until

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def every_minute(client, name):
    """Return a schedule that makes up for missed ticks, so that a test need not wait for any."""
    return client.every(name, seconds=60, skip_missed=False)


@pytest.fixture
def set_clock(monkeypatch):
    def set_to(moment):
        monkeypatch.setattr(schedule, "now", lambda: moment)

    return set_to


@pytest.fixture
def name(endpoint_of_either, request):
    """The key of a schedule whose last run was at noon."""
    with sync.Client([endpoint_of_either]) as client:
        client.put(request.node.name, NOON.isoformat())
    return request.node.name


@pytest.fixture
async def client(endpoint_of_either):
    async with Client([endpoint_of_either]) as client:
        yield client


@pytest.mark.slow
async def test_each_missed_tick_goes_to_one_of_many_workers(endpoint_of_either, name, set_clock):
    set_clock(NOON + 30 * MINUTE)
    ticks = []

    async def work():
        async with Client([endpoint_of_either]) as client:
            async for tick in every_minute(client, name):
                ticks.append(tick)
                if len(ticks) == 30:
                    workers.cancel_scope.cancel()

    async with trio.open_nursery() as workers:
        for _ in range(5):
            workers.start_soon(work)
    ticks.sort(key=lambda tick: tick.revision)
    assert [tick.due for tick in ticks] == [NOON + number * MINUTE for number in range(1, 31)]


async def test_missed_ticks_are_skipped_by_default(client, name, set_clock, caplog):
    set_clock(NOON + 30.5 * MINUTE)
    ticks = client.every(name, cron="* * * * *")
    assert (await anext(ticks)).due == NOON + 30 * MINUTE
    await until(lambda: f"skipped the ticks from {NOON + MINUTE}" in caplog.text)


async def test_a_later_tick_fences_an_earlier_one(client, name, set_clock):
    set_clock(NOON + 2 * MINUTE)
    ticks = every_minute(client, name)
    first = await anext(ticks)
    assert (await client.txn([first.held])).succeeded
    second = await anext(ticks)
    assert second.revision > first.revision
    assert not (await client.txn([first.held])).succeeded
    assert (await client.txn([second.held])).succeeded


@pytest.mark.parametrize("is_new", [False, True], ids=["clock behind the last run", "first worker"])
async def test_no_tick_comes_before_it_is_due(client, name, set_clock, monkeypatch, is_new):
    if is_new:
        await client.delete(name)
    set_clock(NOON if is_new else NOON - 60 * MINUTE)
    waits = []

    async def sleep(seconds):
        waits.append(seconds)
        set_clock(schedule.now() + timedelta(seconds=seconds))

    monkeypatch.setattr(schedule, "trio", type("Trio", (), {"sleep": staticmethod(sleep)}))
    tick = await anext(every_minute(client, name))
    assert tick.due == schedule.now() == NOON + MINUTE
    assert max(waits) <= schedule.SCHEDULE_CHECK_S


@pytest.mark.parametrize("fate", ["done", "done and overtaken", "lost", "lost to another"])
async def test_a_claim_of_unknown_outcome_is_resolved(client, name, set_clock, monkeypatch, fate):
    set_clock(NOON + 5 * MINUTE)
    others = []

    async def txn_without_answer(*arguments):
        monkeypatch.delattr(client, "txn")
        if fate.startswith("done"):
            await client.txn(*arguments)
        if " " in fate:
            others.append((await anext(every_minute(client, name))).due)
        raise OutcomeUnknown(14, "connection lost")

    monkeypatch.setitem(vars(client), "txn", txn_without_answer)
    tick = await anext(every_minute(client, name))
    assert sorted([tick.due, *others]) == [NOON + MINUTE, NOON + 2 * MINUTE][: 1 + len(others)]


@pytest.mark.parametrize("value", [b"\xff other data", b"20240101", b""])
async def test_a_key_that_holds_something_else_is_left_alone(client, name, value):
    await client.put(name, value)
    with pytest.raises(ValueError, match="holds no schedule"):
        await anext(client.every(name, seconds=1))
    assert (await client.get(name)).kvs[0].value == value


def test_the_blocking_and_the_asyncio_client_share_a_schedule(endpoint_of_either, name, set_clock):
    async def next_due():
        async with aio.Client([endpoint_of_either]) as client:
            return (await anext(every_minute(client, name))).due

    set_clock(NOON + 3 * MINUTE)
    with sync.Client([endpoint_of_either]) as client:
        dues = [tick.due for tick in islice(every_minute(client, name), 2)]
    assert [*dues, asyncio.run(next_due())] == [NOON + number * MINUTE for number in (1, 2, 3)]


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"seconds": 1, "cron": "* * * * *"},
        {"seconds": 0},
        {"seconds": float("nan")},
        {"cron": "nightly"},
        {"cron": "61 0 3 * * *"},
        {"cron": "0 0 3 * * * 2030"},
        {"cron": "0 0 30 2 *"},
    ],
    ids=str,
)
def test_bad_times_are_refused_at_once(arguments):
    with Cluster() as cluster, pytest.raises(ValueError, match=r"seconds|cron"):
        cluster.client().every("name", **arguments)


@pytest.mark.parametrize("day", [(3, 30), (10, 26)], ids=["summer time begins", "summer time ends"])
@pytest.mark.parametrize(("cron", "hours"), [("30 2 * * *", (23, 25)), ("0 * * * *", (1, 1))])
def test_a_change_of_summer_time_neither_repeats_nor_skips(day, cron, hours):
    times = Times(None, cron, ZoneInfo("Europe/Berlin"))
    dues = [times.after(datetime(2030, *day, 12, tzinfo=UTC) - timedelta(days=1))]
    while len(dues) < 60:
        dues.append(times.after(dues[-1]))
    gaps = [(later - earlier) / timedelta(hours=1) for earlier, later in pairwise(dues)]
    assert hours[0] <= min(gaps) <= max(gaps) <= hours[1]


def test_a_worker_raises_if_no_server_is_reachable():
    with Cluster() as cluster:
        cluster.members[0].kill()
        with pytest.raises(NotDone):
            next(cluster.client(timeout=0.05).every("name", seconds=1))


def test_an_asyncio_schedule_survives_a_timeout(endpoint_of_either, name, set_clock):
    async def next_due():
        async with (
            aio.Client([endpoint_of_either]) as client,
            aclosing(every_minute(client, name)) as ticks,
        ):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(ticks), 0.01)
            set_clock(NOON + 2 * MINUTE)
            return (await anext(ticks)).due

    set_clock(NOON)
    assert asyncio.run(next_due()) > NOON


@pytest.mark.parametrize(
    ("macro", "due"), [("@daily", (2026, 3, 5)), ("@Weekly", (2026, 3, 8)), ("@yearly", (2027, 1, 1))]
)
def test_the_macros_of_cron(macro, due):
    assert Times(None, macro, UTC).after(datetime(2026, 3, 4, 12, tzinfo=UTC)) == datetime(*due, tzinfo=UTC)


@pytest.fixture
def stall_claim(monkeypatch):
    """The first claim stops before or after its transaction, until it is cancelled."""

    def install(client, *, is_done, then):
        async def stall(*arguments):
            monkeypatch.delattr(client, "txn")
            if is_done:
                await client.txn(*arguments)
            then()
            await trio.sleep_forever()

        monkeypatch.setitem(vars(client), "txn", stall)

    return install


@pytest.mark.parametrize("is_done", [False, True])
async def test_the_tick_of_a_cancelled_claim_is_delivered_by_the_next_wait(
    client, name, set_clock, stall_claim, is_done
):
    set_clock(NOON + 5 * MINUTE)
    ticks = every_minute(client, name)
    with trio.CancelScope() as scope:
        stall_claim(client, is_done=is_done, then=scope.cancel)
        await anext(ticks)
    assert [(await anext(ticks)).due for _ in range(2)] == [NOON + MINUTE, NOON + 2 * MINUTE]


async def test_a_claimed_tick_that_is_never_delivered_is_logged(client, name, set_clock, stall_claim, caplog):
    set_clock(NOON + MINUTE)
    with trio.CancelScope() as scope:
        stall_claim(client, is_done=True, then=scope.cancel)
        await anext(every_minute(client, name))
    await trio.lowlevel.checkpoint()  # Trio keeps the cancellation, and with it the schedule, until then
    gc.collect()
    assert f"may have claimed the tick {NOON + MINUTE}" in caplog.text


def test_a_tick_that_arrives_with_the_cancellation_is_kept(endpoint_of_either, name, set_clock):
    async def dues():
        async with aio.Client([endpoint_of_either]) as client:
            ticks = every_minute(client, name)
            with sync.Client([endpoint_of_either]) as other, other.watch(name) as claims:
                waiting = asyncio.ensure_future(anext(ticks))
                await asyncio.sleep(0)
                next(claims)  # blocks the loop, so the result cannot be delivered
                waiting.cancel()
            await asyncio.wait([waiting])
            return [(await anext(ticks)).due for _ in range(2)]

    set_clock(NOON + 5 * MINUTE)
    assert asyncio.run(dues()) == [NOON + MINUTE, NOON + 2 * MINUTE]


def test_ctrl_c_at_any_line_neither_loses_a_tick_nor_ends_the_schedule(endpoint_of_either, name, set_clock):
    def interrupt():
        client.get(name)
        raise KeyboardInterrupt

    set_clock(NOON + 1000 * MINUTE)
    with sync.Client([endpoint_of_either]) as client:
        ticks, dues, number = every_minute(client, name), [], 1
        while at_line(number, interrupt, lambda: dues.append(next(ticks).due)):
            dues.append(next(ticks).due)
            number += 1
    assert number > 20
    assert dues == [NOON + (1 + it) * MINUTE for it in range(len(dues))]


@pytest.mark.parametrize(
    ("times", "is_changed"),
    [
        ({"cron": " @Hourly", "timezone": ZoneInfo("UTC")}, False),
        ({"cron": "* * * * *"}, True),
        ({"cron": "0 * * * *", "timezone": ZoneInfo("Asia/Kolkata")}, True),
        ({"seconds": 60}, True),
    ],
    ids=str,
)
async def test_only_an_unchanged_schedule_has_missed_ticks(
    client, name, set_clock, monkeypatch, times, is_changed
):
    async def sleep(seconds):
        set_clock(schedule.now() + timedelta(seconds=seconds))

    monkeypatch.setattr(schedule, "trio", type("Trio", (), {"sleep": staticmethod(sleep)}))
    set_clock(NOON + 60 * MINUTE)
    await anext(client.every(name, cron="0 * * * *"))
    set_clock(restart := NOON + 600 * MINUTE)
    assert ((await anext(client.every(name, **times))).due > restart) == is_changed


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("day", [(3, 29), (10, 25)], ids=["summer time begins", "summer time ends"])
@pytest.mark.parametrize("cron", ["30 2 * * *", "0 12 * * *", "*/20 * * * *", "10,50 1-3 * * *"])
def test_pytz_and_seconds_change_nothing_about_summer_time(day, cron):
    def dues(times):
        found = [datetime(2030, *day, 23, 45, tzinfo=UTC)]
        while found[-1] < found[0] + timedelta(days=3):
            found.append(times.after(found[-1]))
        return found[1:]

    berlin = ZoneInfo("Europe/Berlin")
    expected = dues(Times(None, cron, berlin))
    assert dues(Times(None, cron, pytz.timezone("Europe/Berlin"))) == expected
    assert dues(Times(None, f"0 {cron}", berlin)) == expected
    with_seconds = [it + timedelta(seconds=second) for it in expected[:-1] for second in (5, 40)]
    assert dues(Times(None, f"5,40 {cron}", berlin))[: len(with_seconds)] == with_seconds


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("day", [(3, 31), (10, 27)], ids=["summer time begins", "summer time ends"])
@pytest.mark.parametrize("cron", ["30 2 * * *", "0 * * * *", "20 10,50 2 * * *"])
def test_the_latest_tick_is_the_last_one_due(day, cron):
    times = Times(None, cron, ZoneInfo("Europe/Berlin"))
    for step in range(0, 3 * 3600, 190):
        moment = datetime(2030, *day, tzinfo=UTC) + timedelta(seconds=step)
        latest = times.latest(moment)
        assert times.after(latest - timedelta(seconds=1)) == latest <= moment < times.after(latest)


@pytest.fixture
def restore(client, name, monkeypatch):
    """A function that sets the key back, after which `client` reads as from another cluster."""

    async def restore_to(value):
        async def read_elsewhere(*arguments, **options):
            reply = await Client.execute_range(client, *arguments, **options)
            reply.header.cluster_id += 1
            return reply

        await client.put(name, value)
        monkeypatch.setattr(client, "execute_range", read_elsewhere)

    return restore_to


@pytest.mark.parametrize("is_own", [True, False], ids=["its own ticks", "those of another worker"])
async def test_a_worker_repeats_no_tick_after_a_restore(client, name, set_clock, restore, is_own):
    set_clock(NOON + 5 * MINUTE)
    ticks, others = every_minute(client, name), every_minute(client, name)
    for worker in (ticks if is_own else others,) * 2 + (ticks,):
        await anext(worker)
    await restore(NOON.isoformat())
    assert (await anext(ticks)).due == NOON + 4 * MINUTE
    assert (await anext(others)).due == NOON + 5 * MINUTE


async def test_setting_the_key_back_repeats_ticks(client, name, set_clock):
    set_clock(NOON + 5 * MINUTE)
    ticks = every_minute(client, name)
    first = await anext(ticks)
    await client.put(name, NOON.isoformat())
    assert (await anext(ticks)).due == first.due


async def test_a_claim_in_flight_during_a_restore_waits_for_no_event(client, name, set_clock, monkeypatch):
    """The restored cluster has not reached the revision that the worker read, and nobody else writes."""

    async def read_before_the_restore(key):
        monkeypatch.delattr(client, "get")
        reply = await client.get(key)
        reply.kvs[0].mod_revision += 10**6
        monkeypatch.setitem(vars(client), "txn", txn_without_answer)
        return reply

    async def txn_without_answer(*arguments):
        monkeypatch.delattr(client, "txn")
        raise OutcomeUnknown(14, "connection lost")

    set_clock(NOON + 5 * MINUTE)
    ticks = every_minute(client, name)
    await anext(ticks)
    monkeypatch.setitem(vars(client), "get", read_before_the_restore)
    with trio.fail_after(BOUND_S):
        assert (await anext(ticks)).due == NOON + 2 * MINUTE


async def test_waits_shorter_than_a_write_get_the_claimed_tick(client, name, set_clock, monkeypatch):
    async def txn_that_outlasts_the_wait(*arguments):
        await Client.txn(client, *arguments)
        waiting.cancel()
        await trio.sleep_forever()

    set_clock(NOON + 5 * MINUTE)
    monkeypatch.setitem(vars(client), "txn", txn_that_outlasts_the_wait)
    ticks, dues = every_minute(client, name), []
    for _ in range(4):
        with trio.CancelScope() as waiting:
            dues.append((await anext(ticks)).due)
    assert dues == [NOON + MINUTE, NOON + 2 * MINUTE]
