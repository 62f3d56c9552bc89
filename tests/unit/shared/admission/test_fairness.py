"""The rules by which clients share bounds, lanes, descriptors and memory."""

import math
import time
from collections import deque
from types import SimpleNamespace

import pytest
from trio.testing import wait_all_tasks_blocked

from raftd.serving.admission.eviction import Candidate, choose_victims
from raftd.serving.admission.lanes import Lanes, Ticket
from raftd.serving.admission.shares import has_share
from raftd.serving.usage.client import Client
from raftd.serving.usage.samples import SAMPLES_MAX, PrefixSamples
from raftd.serving.usage.slow_log import SlowLog
from raftd.shared import budgets as memory
from raftd.shared.budgets import LATENCY_GOAL_S
from raftd.shared.limits import LOG_LINES, REQUEST_TIMEOUT_S, SLOW_INTERVAL_S
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import PutRequest


def test_a_lone_client_gets_the_whole_bound_and_each_later_one_half_of_the_rest():
    total, taken = 0, []
    for _ in range(4):
        held = 0
        while has_share(held, total, 1000):
            held, total = held + 1, total + 1
        taken.append(held)
    assert taken == [1000, 100, 50, 25]


@pytest.fixture
def clock(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


class Put(Ticket):
    """Is appended to `started` when it starts."""

    refusal = None

    def __init__(self, lanes, client, size_bytes, started, timeout_s=0.0):
        super().__init__(client, lanes.of_method["Put"], 1, size_bytes)
        self.lanes, self.started, self.timeout_s = lanes, started, timeout_s
        lanes.admit(self)

    def start(self):
        self.started.append(self)

    def refuse(self, status):
        self.refusal = status
        self.release()

    def release(self):
        self.lanes.release(self, time.monotonic())

    def remaining_s(self):
        return self.timeout_s


async def test_large_requests_take_turns_by_bytes(clock):
    lanes, started = Lanes(), []
    Put(lanes, Client("first"), 10**6, started)
    for name, size, count in (("flood", 500_000, 3), ("other", 100_000, 6)):
        client = Client(name)
        for _ in range(count):
            Put(lanes, client, size, started)
    for put in started:
        put.release()
        await wait_all_tasks_blocked()
    names = [put.client.name for put in started[1:]]
    assert names == ["other"] * 4 + ["flood"] + ["other"] * 2 + ["flood"] * 2


@pytest.mark.parametrize("network_s", [0.001, 0.1])
@pytest.mark.parametrize("is_contended", [True, False])
async def test_the_window_keeps_the_server_busy_and_its_queue_short(clock, network_s, is_contended):
    """A flood of 2,000 calls in flight, at a server that does 1,000 per second."""
    lanes, flood, in_server = Lanes(), Client("flood"), deque()
    lanes.contended_until = math.inf if is_contended else -math.inf
    lane, free_at, latencies = lanes.of_method["Put"], [0.0], []

    flood.in_flight = 2000

    def start(put):
        free_at[0] = max(free_at[0], clock[0]) + 0.001
        in_server.append((put, free_at[0] + network_s))

    started = SimpleNamespace(append=start)
    for _ in range(2000):
        Put(lanes, flood, 1, started)
    while len(latencies) < 4000:
        put, clock[0] = in_server.popleft()
        latencies.append(clock[0] - put.admitted_at)
        put.release()
        lane._start_waiting()
        Put(lanes, flood, 1, started)
    assert clock[0] - 1000 < 4.1 + 15 * network_s, "all but the rounds of the probe and the slow start"
    if is_contended:
        assert max(latencies[-1000:]) < network_s + 3 * LATENCY_GOAL_S
    else:
        assert not lanes.delayed, "a client alone may use everything"


async def test_a_wait_ends_unless_its_caller_is_patient_and_leaves_nothing_behind(clock):
    lanes, client, started = Lanes(), Client("c"), []
    first, refused, patient = (Put(lanes, client, 10**6, started, it) for it in (0, 0, 60))
    assert client.queued_bytes == lanes.queued_bytes > 2 * 10**6
    lanes.expire(clock[0] + REQUEST_TIMEOUT_S + 1)
    assert (refused.refusal.known_outcome, patient.refusal) == (Outcome.NOT_DONE, None)
    first.release()
    await wait_all_tasks_blocked()
    assert started == [first, patient]
    assert (client.queued_bytes, lanes.queued_bytes, lanes.large.in_flight) == (0, 0, 10**6)


def connections(owner, count, *, has_calls):
    return [Candidate(SimpleNamespace(has_calls=has_calls), owner, float(number)) for number in range(count)]


def test_the_client_with_the_most_connections_loses_its_idle_ones_first():
    others = connections("a", 20, has_calls=False)
    idle, busy = connections("leak", 16, has_calls=False), connections("leak", 16, has_calls=True)
    assert choose_victims(others + busy + idle) == idle[:2]
    assert choose_victims(others[:9] + busy) == busy[-1:]
    assert (
        choose_victims(busy + connections("a", 15, has_calls=True) + connections("b", 15, has_calls=True))
        == []
    )
    assert choose_victims(idle[:15]) == choose_victims([]) == []


def test_samples_estimate_a_periodic_load_in_bounded_memory():
    samples, calls = PrefixSamples(), 300_000
    for number in range(calls):
        samples.countdown -= 1
        if samples.countdown <= 0:
            key = b"/hot/%d" % number if number % 4 == 0 else b"/cold/%d/k" % number
            samples.add("c", "Put", PutRequest(key=key).SerializeToString(), 0, False)
    assert samples.current[b"/hot/", "c"][0] == pytest.approx(calls / 4, rel=0.15)
    assert len(samples.current) <= SAMPLES_MAX
    assert samples._taken < calls / 50


def test_no_client_uses_up_the_slow_log(clock):
    log = SlowLog("slow", 1.0)
    assert sum(log.is_due("flood") for _ in range(1000)) == 3
    assert log.is_due("other")
    assert sum(log.is_due(str(number)) for number in range(1000)) < LOG_LINES
    clock[0] += SLOW_INTERVAL_S
    assert log.is_due("flood")


@pytest.mark.parametrize(
    ("cgroup", "files", "found"),
    [
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "5\n", "a/b/memory.high": "7"}, [7, 5]),
        ("0::/\n", {"memory.max": "536870912\n"}, [536870912]),
        ("4:cpu:/x\n3:memory:/docker/x\n", {"memory/memory.limit_in_bytes": "9\n"}, [9]),
        ("0::/\n", {}, []),
    ],
)
def test_the_limits_of_the_cgroup_and_its_ancestors(tmp_path, cgroup, files, found):
    for name, text in {
        "proc/self/cgroup": cgroup,
        **{f"sys/fs/cgroup/{k}": v for k, v in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory.cgroup_limits(tmp_path) == found


@pytest.mark.parametrize(
    ("limit", "size"), [(1 << 20, 100), (512 << 20, 100), (2 << 30, 400), (1 << 40, 800)]
)
def test_buffers_shrink_with_the_memory(monkeypatch, limit, size):
    monkeypatch.setattr(memory, "limit_bytes", lambda: limit)
    assert memory.scaled(800) == size


@pytest.mark.parametrize(("mib", "shares", "size"), [(4096, "4", 200), (512, "2", 50), (512, "0", 100)])
def test_processes_share_the_machines_memory(monkeypatch, mib, shares, size):
    monkeypatch.setenv(memory.SHARES_VARIABLE, shares)
    monkeypatch.setattr(memory.os, "sysconf", {"SC_PAGE_SIZE": 1 << 20, "SC_PHYS_PAGES": mib}.get)
    monkeypatch.setattr(memory, "cgroup_limits", lambda root: [])
    monkeypatch.setattr(memory, "limit_bytes", memory.limit_bytes.__wrapped__)
    assert memory.scaled(800) == size
