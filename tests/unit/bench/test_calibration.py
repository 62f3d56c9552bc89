"""Each mode of bench against a scripted server on a simulated clock: its figures must be the known truth."""

import math
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from bench.commands.load import summary
from bench.commands.report import warnings
from bench.generator import kubernetes
from bench.generator.load import Generator
from bench.generator.operations import OperationFailed
from bench.generator.processes import LoadResult
from bench.generator.recorder import Recording, merged
from bench.generator.watchers import Watchers
from bench.generator.workload import Workload, clients_for_rate
from bench.results.document import load_figures
from bench.statistics import summarize_ns
from bench.trials.probe import Probe, RoundRobin
from bench.trials.timeline import longest_gap
from raftd.shared.errors import DEADLINE_EXCEEDED, Status
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse, TxnResponse
from raftd.shared.reasons import Reason

MODES = ("put", "get", "mixed", "watch")
NEVER = (0.0, 0.0)


class ScriptedServer:
    """Answers after `delay_s`. It holds answers back during `stall`, events during `mute`, and refuses calls
    during `refusal`; those are in seconds since it was created."""

    can_begin = False

    def __init__(self, delay_s=0.05, *, stall=NEVER, mute=NEVER, refusal=NEVER, timeout_s=5.0, has_keys=True):
        self.delay_s, self.timeout_s, self.has_keys = delay_s, timeout_s, has_keys
        self.stall, self.mute, self.refusal = stall, mute, refusal
        self.origin = trio.current_time()
        self.calls = self.revision = 0
        self._watches = []

    async def _outside(self, span):
        if span[0] <= trio.current_time() - self.origin < span[1]:
            await trio.sleep_until(self.origin + span[1])

    async def _answer(self):
        self.calls += 1
        if self.refusal[0] <= trio.current_time() - self.origin < self.refusal[1]:
            await trio.lowlevel.checkpoint()
            raise OperationFailed("refused", not_done=True)
        with trio.move_on_after(self.timeout_s):
            await trio.sleep(self.delay_s)
            return await self._outside(self.stall)
        raise OperationFailed("timeout")

    async def put(self, key, value):
        await self._answer()
        self.revision += 1
        for watch in self._watches:
            watch.send_nowait(Event(kv=KeyValue(value=value, mod_revision=self.revision)))
        return self.revision

    async def get(self, key):
        await self._answer()
        return self.has_keys

    def begin_puts(self, value, puts):
        return 0

    def begin_gets(self, gets):
        return 0

    def events(self):
        sender, receiver = trio.open_memory_channel(math.inf)
        self._watches.append(sender)
        return ScriptedWatch(receiver, lambda: self._outside(self.mute))


class ScriptedWatch:
    def __init__(self, receiver, hold):
        self._receiver, self._hold = receiver, hold

    def __aiter__(self):
        return self

    async def __anext__(self):
        event = await self._receiver.receive()
        await self._hold()
        return event


async def run(mode, server, *, rate=100.0, clients=None, stop_at=math.inf, **changes):
    """Return the document of a run with a warm-up of 1 s and a window of 4 s."""
    clients = clients or (1 if mode == "watch" else clients_for_rate(rate, server.timeout_s, 1))
    workload = Workload(mode, ("127.0.0.1:1",), clients=clients, seconds=4.0, warmup_s=1.0, rate=rate)
    workload = replace(workload, **changes)
    if mode == "watch":
        source = Watchers(workload, [server.events()], server).starting_at(server.origin)
    else:
        source = Generator(workload, [server], server.origin)
    stop = trio.Event()

    async def stop_later():
        await trio.sleep(stop_at)
        stop.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_later)
        await source.run(stop)
        nursery.cancel_scope.cancel()
    figures = load_figures(LoadResult(source.recorder.recording, [0.1], [0.0], None, None))
    host = {"load_average": [0], "cores": 1}
    return figures | {
        "kind": "load",
        "flags": workload.to_json(),
        "host": host,
        "disk": None,
        "interrupted": False,
    }


def about(value):
    return pytest.approx(value, rel=0.05)


@pytest.mark.parametrize("mode", MODES)
async def test_a_distant_server_gets_the_whole_rate(mode, autojump_clock):
    figures = await run(mode, ScriptedServer(0.4))
    assert figures["ops_per_s"] == about(100)
    assert figures["longest_gap_ms"] == about(10)
    assert [figures["latency_ms"][name] for name in ("p50", "max")] == [about(400)] * 2
    assert warnings(figures) == []


@pytest.mark.parametrize("warmup_s", [0.0, 0.1, 1.0, 1.19])
@pytest.mark.parametrize(
    ("clients", "total", "rate"), [(1, 1, None), (20, 20, None), (20, 60, None), (5, 2, 2.0)]
)
async def test_a_small_total_has_the_true_rate(clients, total, rate, warmup_s, autojump_clock):
    server = ScriptedServer(0.3)
    figures = await run(
        "mixed", server, rate=rate, clients=clients, seconds=None, total=total, warmup_s=warmup_s
    )
    assert figures["ops_per_s"] == about(rate or clients / 0.3)
    assert (figures["operations"], figures["warmup_operations"]) == (total, server.calls - total)
    assert (figures["latency_ms"]["max"], figures["unsent"], warnings(figures)) == (about(300), 0, [])


async def test_processes_whose_warm_ups_end_apart_share_one_period(autojump_clock):
    workload, recordings = Workload("put", ("127.0.0.1:1",), total=4, warmup_s=1.0), []
    for stall in (0.5, 2.0), NEVER:
        server = ScriptedServer(0.25, stall=stall)
        await (generator := Generator(workload, [server], server.origin)).run(trio.Event())
        recordings.append(Recording.from_json(generator.recorder.recording.to_json()))
    whole = merged(recordings)
    assert (whole.completed_in_window, whole.window_s, whole.longest_gap_s()) == (8, about(2), about(0.25))


@pytest.mark.parametrize("mode", MODES)
async def test_the_counts_add_up_to_the_rate_and_to_the_servers_count(mode, autojump_clock):
    figures = await run(mode, server := ScriptedServer(0.405))
    assert "100.0 operations/s, 400 in total, not counting 60 in the warm-up and 40 answered" in summary(
        figures
    )
    assert sum(second["operations"] for second in figures["series"]) == 400
    assert figures["operations"] + figures["warmup_operations"] == server.calls - (mode == "watch")  # its END


@pytest.mark.parametrize("seconds", [0.25, 1.0, 4.0])
async def test_a_closed_loop_has_the_true_rate_or_a_caveat(seconds, autojump_clock):
    figures = await run("put", ScriptedServer(0.3), rate=None, clients=20, seconds=seconds)
    assert (figures["ops_per_s"] == about(20 / 0.3)) != ("IMPRECISE" in summary(figures))


async def test_too_few_clients_are_named_and_are_no_outage(autojump_clock):
    figures = await run("put", ScriptedServer(0.05), clients=1)
    assert (figures["ops_per_s"], figures["longest_gap_ms"]) == (about(20), about(50))
    assert figures["unsent"] == about(400)
    assert figures["latency_ms"]["max"] == about(4000)
    (warning,) = warnings(figures)
    assert warning.endswith("raise --clients")
    assert summary(figures).splitlines()[1].strip() == warning


@pytest.mark.parametrize("stall", [(2.0, 4.0), (3.1, 5.1)])
@pytest.mark.parametrize(("mode", "clients"), [*((mode, None) for mode in MODES), ("put", 1), ("mixed", 1)])
async def test_a_stall_of_half_the_run_shows_wherever_it_falls(mode, clients, stall, autojump_clock):
    figures = await run(mode, ScriptedServer(0.001, stall=stall), clients=clients)
    assert figures["longest_gap_ms"] == about(min(stall[1], 5.0) * 1000 - stall[0] * 1000)
    for part in (figures, *figures.get("by_operation", {}).values()):
        assert part["latency_ms"]["p90"] == pytest.approx(1600, rel=0.1)


@pytest.mark.parametrize(
    ("script", "stop_at"),
    [
        ({"stall": (0.5, 2.5)}, math.inf),
        ({"stall": (2.0, 4.0), "timeout_s": 1.95}, math.inf),
        ({"stall": (2.0, 60.0)}, 4.0),
    ],
    ids=["from the warm-up", "timed out", "cut off"],
)
async def test_a_closed_loop_shows_its_longest_wait(script, stop_at, autojump_clock):
    figures = await run("put", ScriptedServer(0.01, **script), rate=None, clients=1, stop_at=stop_at)
    assert figures["latency_ms"]["max"] == about(2000)


@pytest.mark.parametrize("mode", MODES)
async def test_quick_refusals_count_until_a_retry_could_succeed(mode, autojump_clock):
    figures = await run(mode, ScriptedServer(0.01, refusal=(2.0, 4.0)))
    assert figures["errors"] == {"refused": about(200)}
    assert figures["ops_per_s"] == about(50)
    assert figures["latency_ms"]["p90"] == about(1600)


async def test_a_server_that_refuses_everything_does_not_look_fast(autojump_clock):
    figures = await run("put", ScriptedServer(refusal=(0.0, 60.0)), rate=None, clients=1)
    assert (figures["operations"], figures["latency_ms"]["p50"]) == (0, about(2000))


async def test_events_that_never_arrive_count_until_the_run_ends(autojump_clock):
    figures = await run("watch", ScriptedServer(0.001, mute=(2.0, 60.0)))
    assert figures["ops_per_s"] == about(25)
    assert figures["latency_ms"]["max"] == about(13_000)


async def test_a_late_timer_is_not_latency(monkeypatch, autojump_clock):
    sleep_until = trio.sleep_until
    monkeypatch.setattr(trio, "sleep_until", lambda deadline: sleep_until(deadline + 0.004))
    for mode in MODES:
        figures = await run(mode, ScriptedServer(0.001), clients=1)
        assert figures["latency_ms"]["max"] == about(1)
        assert figures["unsent"] == figures["delayed"] == 0


async def test_reads_that_find_no_key_are_reported(autojump_clock):
    figures = await run("get", ScriptedServer(has_keys=False))
    assert figures["keys_not_found"] == figures["operations"] > 0
    assert "READS FOUND NO KEY" in summary(figures).splitlines()[1]


class Unreachable:
    async def put(self, key, value):
        raise OperationFailed("any words", not_done=True, reason=Reason.CONNECTION_REFUSED)


async def probed(members):
    probe = Probe(RoundRobin(members), 90.0, b"k")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(probe.run)
        await trio.sleep(3)
        probe.stop()
    begin, end = longest_gap(probe.writes, 0.0)
    return probe, end - begin


async def test_an_outage_ends_when_any_member_takes_a_write(autojump_clock):
    frozen = ScriptedServer(0.001, stall=(1.0, 60.0))
    probe, outage_s = await probed([frozen, *(ScriptedServer(0.001, stall=(1.0, 2.0)) for _ in range(2))])
    assert outage_s == about(1)
    assert probe.errors_since(0.0) == {"timeout": about(60)}
    assert max(probe.latencies_ns()) >= 5e9


async def test_a_member_that_refuses_connections_costs_no_writes(autojump_clock):
    probe, outage_s = await probed([Unreachable(), ScriptedServer(0.001), ScriptedServer(0.001)])
    assert (outage_s, probe.errors_since(0.0)) == (about(1 / 90), {})


class ScriptedEtcd:
    """The credentials, links and client of `bench kubernetes`, all in front of a scripted server."""

    def __init__(self, server):
        self.server = server

    def dialling(self):
        return self.client

    @asynccontextmanager
    async def client(self, *_):
        yield self

    @asynccontextmanager
    async def watch(self, key, prefix):
        yield self.server.events()

    async def unary(self, method, request, timeout):
        try:
            if method.name == "Range":
                return RangeResponse(count=int(await self.server.get(request.key)))
            revision = await self.server.put(b"", request.success[0].request_put.value)
        except OperationFailed as failure:
            raise Status(DEADLINE_EXCEEDED, failure.text) from None
        return TxnResponse(succeeded=True, header={"revision": revision})


@pytest.mark.parametrize(
    ("script", "name", "longest_ms"),
    [
        ({"stall": (1.0, 3.0), "timeout_s": 0.5}, "changes", 2000),
        ({"mute": (1.0, 60.0)}, "events", 4000),
    ],
)
async def test_kubernetes_counts_timeouts_and_missing_events(script, name, longest_ms, autojump_clock):
    size = kubernetes.Size(nodes=0, pods=1000, changes=50.0, watchers=1, page=10, seconds=4.0)
    simulation = kubernetes.Simulation(
        ["127.0.0.1:1"], ScriptedEtcd(ScriptedServer(0.01, **script)), size, 5.0
    )
    async with simulation.connected():
        await simulation.run()
    recording = simulation.recordings[name]
    assert len(recording.latencies()) == 200
    assert recording.errors
    assert summarize_ns(recording.latencies())["max"] == about(longest_ms)
