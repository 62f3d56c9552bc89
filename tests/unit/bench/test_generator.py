"""Closed and open loops on a virtual clock, against servers with known delays."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing

from bench.generator.load import Generator
from bench.generator.operations import Callback, OperationFailed
from bench.generator.recorder import READ, Recording
from bench.generator.workload import Workload
from bench.statistics import summarize_ns


class SlowServer:
    """Answers after `latency_s`; from `stalls_at` on it answers nothing before `stalls_until`."""

    can_begin = False

    def __init__(
        self, latency_s: float, *, stalls_at: float = 0.0, stalls_until: float = 0.0, error: str | None = None
    ) -> None:
        self.latency_s, self.error = latency_s, error
        self.origin = trio.current_time()
        self.stalls_at, self.stalls_until = self.origin + stalls_at, self.origin + stalls_until
        self.keys: list[bytes] = []

    async def put(self, key: bytes, value: bytes) -> int:
        self.keys.append(key)
        if self.stalls_at <= trio.current_time() < self.stalls_until:
            await trio.sleep_until(self.stalls_until)
        await trio.sleep(self.latency_s)
        if self.error is not None:
            raise OperationFailed(self.error)
        return 1

    async def get(self, key: bytes) -> bool:
        return bool(await self.put(key, b""))

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        return 0

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        return 0


class QuickServer(SlowServer):
    """Takes operations without a task, the first one of each client apart, and answers all at once."""

    can_begin = True

    def __init__(self, latency_s: float, *, error: str | None = None) -> None:
        super().__init__(latency_s, error=error)
        self.waiting: list[Callback] = []
        self.most = 0

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        if len(self.keys) < 3:
            return 0
        self.waiting += [ended for _, ended in puts]
        return len(puts)

    async def answer(self) -> None:
        while True:
            await trio.sleep(self.latency_s)
            self.most = max(self.most, len(self.waiting))
            waiting, self.waiting = self.waiting, []
            for ended in waiting:
                ended(b"" if self.error is None else OperationFailed(self.error))


class HastyServer(QuickServer):
    """Ends some operations in the middle of taking others, as the library does with what is past its time."""

    def __init__(self, latency_s: float) -> None:
        super().__init__(latency_s)
        self.keys = [b""] * 3
        self.hasty = 20

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        if self.waiting and self.hasty:
            self.hasty -= 1
            self.waiting.pop(0)(b"")
        return super().begin_puts(value, puts)

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        return self.begin_puts(b"", gets)


async def measure(server: SlowServer, stop: trio.Event | None = None, **flags: Any) -> Recording:
    workload = Workload("put", ("127.0.0.1:1",), **flags)
    generator = Generator(workload, [server] * workload.connections, server.origin)
    await generator.run(trio.Event() if stop is None else stop)
    return generator.recorder.recording


async def test_a_closed_loop_is_as_fast_as_the_server(autojump_clock: trio.testing.MockClock) -> None:
    recording = await measure(SlowServer(0.125), clients=4, seconds=10.0, warmup_s=2.0)
    assert recording.completed_in_window == 4 * 80
    assert len(recording) == 4 * 80 + 4  # those that end with the window are not within it
    assert recording.window_s == 10.0
    assert summarize_ns(recording.service)["max"] == pytest.approx(125)
    assert not recording.queued


async def test_a_stall_is_one_slow_operation_to_a_closed_loop_and_many_to_an_open_one(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Coordinated omission: a server that hangs for 1 s of 10 must show in the p90 of a load that
    comes at its own pace, for every tenth operation fell due during the stall."""
    closed = await measure(SlowServer(0.01, stalls_at=5.0, stalls_until=6.0), clients=1, seconds=10.0)
    assert sum(ns > 20_000_000 for ns in closed.response) == 1
    opened = await measure(
        SlowServer(0.001, stalls_at=5.0, stalls_until=6.0), clients=1, seconds=10.0, rate=100.0
    )
    response, service = sorted(opened.response), sorted(opened.service)
    assert len(response) == 1000
    assert sum(ns > 2_000_000 for ns in service) == 1
    assert 100 <= sum(ns > 2_000_000 for ns in response) <= 120
    assert response[-1] == pytest.approx(1_001_000_000, rel=0.02)
    # The slots behind the stall waited less and less.
    assert response[-50] == pytest.approx(550_000_000, rel=0.1)


async def test_enough_clients_send_on_time_through_a_stall(autojump_clock: trio.testing.MockClock) -> None:
    server = SlowServer(0.001, stalls_at=5.0, stalls_until=6.0)
    recording = await measure(server, clients=200, seconds=10.0, rate=100.0)
    assert max(recording.queued) < 1_000_000
    assert sum(ns > 2_000_000 for ns in recording.service) == 100


async def test_what_was_due_and_never_sent_is_counted(autojump_clock: trio.testing.MockClock) -> None:
    """Two clients on a server that takes 1 s can send 20 in 10 s; 1,000 were due."""
    recording = await measure(SlowServer(1.0), clients=2, seconds=10.0, rate=100.0)
    assert len(recording) == 20
    assert len(recording) + recording.unsent == 1000


async def test_processes_share_a_rate_without_gaps(autojump_clock: trio.testing.MockClock) -> None:
    whole = Workload("put", ("127.0.0.1:1",), clients=3, connections=3, seconds=1.0, rate=30.0)
    due: list[int] = []
    for worker in range(3):
        server = SlowServer(0.0)
        generator = Generator(whole.share(worker, 3), [server], server.origin)
        await generator.run(trio.Event())
        due += [round(ns / 1e6) for ns in generator.recorder.recording.ended]
    assert sorted(due) == [round(1000 * slot / 30) for slot in range(30)]


async def test_a_total_is_exact(autojump_clock: trio.testing.MockClock) -> None:
    recording = await measure(SlowServer(0.125), clients=7, total=100, warmup_s=1.0)
    assert len(recording) == 100
    assert recording.window_s == pytest.approx(15 * 0.125)


@pytest.mark.parametrize("rate", [None, 100.0])
async def test_there_may_be_more_clients_than_operations(
    autojump_clock: trio.testing.MockClock, rate: float | None
) -> None:
    assert len(await measure(SlowServer(0.125), clients=7, total=3, rate=rate)) == 3


async def test_failures_are_counted_and_do_not_spin(autojump_clock: trio.testing.MockClock) -> None:
    server = SlowServer(0.0, error="it is broken")
    recording = await measure(server, clients=1, seconds=1.0)
    assert len(recording) == 0
    assert dict(recording.errors) == {"it is broken": len(server.keys)}
    assert len(server.keys) == pytest.approx(100, abs=2)


@pytest.mark.parametrize("rate", [None, 12.0])
async def test_clients_without_tasks_have_one_operation_each(
    autojump_clock: trio.testing.MockClock, rate: float | None
) -> None:
    server = QuickServer(0.25)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.answer)
        recording = await measure(server, clients=3, seconds=10.0, rate=rate)
        nursery.cancel_scope.cancel()
    assert server.most == 3
    assert len(recording) + recording.unsent == pytest.approx(120, abs=3)
    assert max(recording.service) <= 250_000_001


@pytest.mark.slow
async def test_failures_without_tasks_do_not_spin(autojump_clock: trio.testing.MockClock) -> None:
    server = QuickServer(0.0001, error="it is broken")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.answer)
        recording = await measure(server, clients=1, seconds=1.0)
        nursery.cancel_scope.cancel()
    assert recording.errors["it is broken"] == pytest.approx(100, abs=3)


async def test_an_early_end_says_what_it_cut_off(autojump_clock: trio.testing.MockClock) -> None:
    stop = trio.Event()
    async with trio.open_nursery() as nursery:

        async def end_early() -> None:
            await trio.sleep(2.25)
            stop.set()

        nursery.start_soon(end_early)
        recording = await measure(SlowServer(0.5), stop, clients=3, seconds=60.0)
    assert len(recording) == 12
    assert recording.in_flight == 3
    assert recording.window_s == pytest.approx(2.25)


async def test_a_run_waits_for_what_it_has_sent(autojump_clock: trio.testing.MockClock) -> None:
    recording = await measure(SlowServer(4.0), clients=1, seconds=5.0)
    assert list(recording.ended) == [4_000_000_000, 8_000_000_000]
    assert (recording.completed_in_window, recording.window_s, recording.in_flight) == (1, 5.0, 0)


async def test_a_mixture_keeps_its_ratio(autojump_clock: trio.testing.MockClock) -> None:
    server = SlowServer(0.001)
    workload = Workload("mixed", ("127.0.0.1:1",), clients=4, total=4000, read_ratio=0.95)
    generator = Generator(workload, [server], server.origin)
    await generator.run(trio.Event())
    assert generator.recorder.recording.kinds.count(READ) == pytest.approx(3800, abs=60)


def test_shares_add_up() -> None:
    whole = Workload("put", ("127.0.0.1:1",), clients=10, connections=4, total=103, seed=5)
    shares = [whole.share(worker, 4) for worker in range(4)]
    assert [share.clients for share in shares] == [3, 3, 2, 2]
    assert sum(share.total or 0 for share in shares) == 103
    assert [share.connections for share in shares] == [1, 1, 1, 1]
    assert len({share.seed for share in shares}) == 4
    assert Workload.from_json(shares[1].to_json()) == shares[1]


async def test_a_client_that_finishes_while_others_start_continues(
    autojump_clock: trio.testing.MockClock,
) -> None:
    server = HastyServer(0.01)
    workload = Workload("mixed", ("127.0.0.1:1",), clients=8, seconds=1.0, warmup_s=0.0)
    generator = Generator(workload, [server], server.origin)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.answer)
        with trio.fail_after(10):
            await generator.run(trio.Event())
        nursery.cancel_scope.cancel()
    assert len(generator.recorder.recording.ended) > 700


@pytest.mark.parametrize("rate", [None, 1000.0])
@pytest.mark.parametrize("late_s", [0.0, 1.0])
@pytest.mark.parametrize("clients", [1, 200])
async def test_no_put_follows_the_last_for_which_there_is_space(autojump_clock, rate, late_s, clients):
    server = SlowServer(0.01)
    await trio.sleep(late_s)
    await measure(server, clients=clients, rate=rate, seconds=10.0, warmup_s=0.0, writes_max=40)
    assert len(server.keys) == 40
