"""Reads in threads: which run concurrently, in which order, and how they end."""

import threading
from collections.abc import Callable
from typing import Any

import lmdb
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd import config
from raftd.node.read import Cost, Read, read_nothing
from raftd.shared import errors
from raftd.shared.errors import Status
from tests.integration.node.read_harness import harness

pytestmark = pytest.mark.interpreted


async def test_a_slow_scan_does_not_delay_points(mock_clock: MockClock) -> None:
    release = threading.Event()

    def hold(*_) -> bytes:
        assert release.wait(60)
        return b""

    async with harness() as it:
        for number in range(config.MAX_CONCURRENT_SCANS):
            it.ask(f"scan {number}", hold, cost=Cost.SCAN, linearizable=False)
        it.ask("one scan more", cost=Cost.SCAN, linearizable=False)
        it.ask("point", linearizable=False)
        await it.all_answered("point")
        release.set()
        scans = [f"scan {number}" for number in range(config.MAX_CONCURRENT_SCANS)]
        await it.all_answered("point", "one scan more", *scans)


async def test_scans_repeatedly_run_concurrently(mock_clock: MockClock) -> None:
    """Up to the limit, even after an idle period: a task that missed its wake-up would be lost
    permanently."""
    async with harness() as it:
        for turn in range(3):
            meeting = threading.Barrier(config.MAX_CONCURRENT_SCANS)

            def meet(*_, meeting: threading.Barrier = meeting) -> bytes:
                meeting.wait(60)
                return b""

            for number in range(config.MAX_CONCURRENT_SCANS):
                it.ask(f"{turn} {number}", meet, cost=Cost.SCAN, linearizable=False)
                await wait_all_tasks_blocked()
            names = [f"{a} {b}" for a in range(turn + 1) for b in range(config.MAX_CONCURRENT_SCANS)]
            await it.all_answered(*names)


async def test_a_batch_is_bounded_in_bytes(mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "MAX_READ_BATCH_BYTES", 10)
    async with harness() as it:
        for number in range(6):
            it.ask(f"{number}", lambda *_: bytes(6), linearizable=False)
        await it.all_answered(*map(str, range(6)))
        assert list(it.answers) == ["0", "1", "2", "3", "4", "5"]
        assert it.applier.views == 3


@pytest.mark.parametrize("kind", ["scan", "small"])
async def test_a_client_with_many_reads_delays_only_itself(
    mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Hazard 95: clients are served round-robin, even when one client's bytes end a batch."""
    monkeypatch.setattr(config, "MAX_READ_BATCH_BYTES", 0)
    monkeypatch.setattr(config, "MAX_CONCURRENT_SCANS", 1)  # or threads would overtake one another
    order: list[str] = []

    def run(name: str) -> Callable[..., bytes]:
        return lambda *_: order.append(name) or b"x"

    many = 10
    options: dict[str, Any] = {"linearizable": False, "cost": Cost[kind.upper()]}
    names = [f"heavy {number}" for number in range(many)]
    async with harness() as it:
        reads = [it.read(name, run(name), client="heavy", **options) for name in names]
        it.reads.add([*reads, it.read("light", run("light"), client="light", **options)])
        await it.all_answered(*names, "light")
    assert order.index("light") <= 2
    assert [name for name in order if name != "light"] == names


async def test_a_read_withdrawn_during_another_answer_is_counted_once(mock_clock: MockClock) -> None:
    """Otherwise the count of pending reads would drift, and its limit with it."""
    async with harness() as it:
        leaving = it.read("leaving", linearizable=False)

        def leave(_: object) -> None:
            leaving.is_abandoned = True

        late = Read(read_nothing, leave, linearizable=False, deadline=trio.current_time())
        it.reads.add([late, leaving])
        await wait_all_tasks_blocked()
        it.ask("last", linearizable=False)
        await it.all_answered("last")
        assert len(it.reads) == 0


async def test_a_batch_may_mix_all_kinds_of_reads(
    mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.node.read_scheduler.PENDING_READS_MAX", 4)
    async with harness() as it:
        it.reads.add(
            [
                it.read("linearizable"),
                it.read("local", linearizable=False),
                it.read("scan", linearizable=False, cost=Cost.SCAN),
                it.read("behind", linearizable=False, min_applied_index=7),
                it.read("too many", linearizable=False),
            ]
        )
        assert list(it.answers) == ["too many"]
        await it.all_answered("too many", "local", "scan")
        token = it.begin_round()
        assert token is not None
        it.end_round(token, 7)
        it.advance(7, 6)
        await it.all_answered("too many", "local", "scan", "linearizable", "behind")


async def test_excess_requests_are_refused_at_once(
    mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.node.read_scheduler.PENDING_READS_MAX", 1)
    async with harness() as it:
        it.ask("one")
        it.ask("two")
        refused = it.answers["two"]
        assert isinstance(refused, Status)
        assert (refused.code, refused.text) == errors.TOO_MANY_REQUESTS
        token = it.begin_round()
        assert token is not None
        it.end_round(token, 1)
        it.advance(1, 1)
        await it.all_answered("one", "two")
        it.ask("three", linearizable=False)
        await it.all_answered("one", "two", "three")


async def test_a_failing_read_does_not_affect_the_others(mock_clock: MockClock) -> None:
    """Otherwise one request could crash one node after another."""

    def refuse(*_) -> bytes:
        raise errors.FUTURE_REVISION.status()

    def fail(*_) -> bytes:
        raise MemoryError

    async with harness() as it:
        it.ask("refused", refuse, linearizable=False)
        it.ask("fails", fail, linearizable=False)
        it.ask("good", lambda *_: b"good", linearizable=False)
        await it.all_answered("refused", "fails", "good")
        answers = it.answers
        refused, failed = answers["refused"], answers["fails"]
        assert isinstance(refused, Status)
        assert (refused.code, refused.text) == errors.FUTURE_REVISION
        assert isinstance(failed, MemoryError), "the call that asked says so, and logs it"
        assert answers["good"] == b"good"


async def test_a_storage_error_ends_the_node(mock_clock: MockClock) -> None:
    """Hazard 61: the fault is in the disk, not in the request."""

    def fail(*_) -> bytes:
        raise lmdb.DiskError("cannot read")

    with pytest.RaisesGroup(lmdb.DiskError, flatten_subgroups=True):
        async with harness() as it:
            it.ask("one", fail, linearizable=False)
            await trio.sleep_forever()
    assert not it.answers


async def test_a_thread_that_is_left_behind_is_known(mock_clock: MockClock) -> None:
    """A scan may outlast the shutdown timeout; the store must not be closed while it runs."""
    reading, release = threading.Event(), threading.Event()

    def hold(*_) -> bytes:
        reading.set()
        assert release.wait(60)
        return b""

    async with harness() as it:
        it.ask("slow", hold, cost=Cost.SCAN, linearizable=False)
        await trio.to_thread.run_sync(reading.wait, 60)
    assert it.reads.workers.is_using_store
    release.set()
    with trio.fail_after(60):
        while it.reads.workers.is_using_store:
            await trio.lowlevel.checkpoint()
