"""The commands check perf and check datascale, on a clock that jumps."""

import shlex
import signal
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from clientctl.cli.diagnosis import check
from clientctl.cli.diagnosis.check_load import PERF_LOADS, Load, Measured, write_all
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import PutResponse
from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.unit.clientctl.command_line import CommandLine
from tests.unit.clientctl.servers import Network, Node, Store, connect_only_to

SMALL = Load(clients=5, writes_per_s=10, seconds=6)


async def measure(load: Load, *times_s: float) -> Measured:
    """Write to a server that takes these times in turn."""
    measured, calls = Measured(), 0

    async def put() -> None:
        nonlocal calls
        calls += 1
        await trio.sleep(times_s[calls % len(times_s)])

    await write_all(put, load, measured)
    return measured


async def test_the_load_is_as_wanted(autojump_clock: MockClock) -> None:
    measured = await measure(replace(PERF_LOADS["s"], seconds=4), 0.01, 0.03)
    assert len(measured.times_s) == 4 * 150
    assert measured.seconds == pytest.approx(4, abs=0.1)
    assert measured.slowest_s == pytest.approx(0.03)
    assert measured.deviation_s == pytest.approx(0.01)


async def test_a_slow_server_gets_as_many_writes_at_once_as_there_are_clients(
    autojump_clock: MockClock,
) -> None:
    measured = await measure(SMALL, 1.0)
    assert measured.writes_per_s == pytest.approx(5, rel=0.2)


async def test_as_many_keys_as_wanted(autojump_clock: MockClock) -> None:
    measured = await measure(Load(clients=3, keys=100), 0.1)
    assert (len(measured.times_s), measured.seconds) == (100, pytest.approx(3.4))


@pytest.mark.parametrize(
    ("times_s", "seconds", "words"),
    [
        ([0.01] * 590, 60, ["PASS: Throughput is 10 writes/s", "PASS: Slow", "PASS: Stddev", "PASS"]),
        ([0.01] * 500, 60, ["FAIL: Throughput too low: 9 writes/s", "PASS: Slow", "PASS: Stddev", "FAIL"]),
        (
            [0.01] * 590 + [0.7],
            60,
            [
                "PASS: Throughput",
                "Slowest request took too long: 0.700000s",
                "PASS: Stddev is 0.0283",
                "FAIL",
            ],
        ),
        ([0.01, 0.4] * 300, 60, ["PASS: Thr", "PASS: Slow", "Stddev too high: 0.195000s", "FAIL"]),
    ],
)
def test_the_verdict_in_the_words_of_etcdctl(
    times_s: list[float], seconds: float, words: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    assert check._report_verdict(Measured(times_s, seconds=seconds), SMALL) == (words[-1] == "PASS")
    lines = capfd.readouterr().out.splitlines()
    assert len(lines) == len(words)
    assert all(line.startswith(start) for line, start in zip(lines, words, strict=True)), lines


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loads are small."""
    monkeypatch.setitem(check.PERF_LOADS, "s", SMALL)
    monkeypatch.setitem(check.DATASCALE_LOADS, "s", Load(clients=5, keys=50))


@pytest.fixture
def fast(small: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands run on a clock that jumps."""
    clock = partial(MockClock, autojump_threshold=0)
    run = trio.run
    monkeypatch.setattr(trio, "run", lambda *args, **options: run(*args, clock=clock(), **options))


@pytest.mark.usefixtures("fast")
def test_perf(clientctl: CommandLine) -> None:
    clientctl("put", "other", "v")
    status, out = clientctl("check", "perf", "--auto-compact", "--auto-defrag")
    assert status == 0, (out, clientctl.stderr)
    assert out.decode().splitlines()[-1] == "PASS"
    assert b"Compacted with revision" in out
    assert b'Defragmented "127.0.0.1:2379"\n' in out
    assert clientctl("get", "", "--prefix", "--keys-only") == (0, b"other\n\n")


@pytest.mark.usefixtures("fast")
def test_other_keys_are_left_alone(clientctl: CommandLine) -> None:
    clientctl("put", "mine/k", "v")
    assert clientctl("check", "perf", "--prefix", "mine/") == (3, b"")
    command = "clientctl del --prefix mine/ --endpoints=127.0.0.1:2379"
    assert clientctl.stderr == f'Error: prefix "mine/" has keys. Delete them first: {command}\n'
    assert clientctl("check", "perf", "--load", "tiny")[0] == 2
    assert clientctl("check", "perf", "--prefix", "")[0] == 2
    assert clientctl("get", "mine/k") == (0, b"mine/k\nv\n")


@pytest.mark.parametrize("kind", ["perf", "datascale"])
@pytest.mark.parametrize("prefix", ["it's mine/", "-mine/"])
def test_the_suggested_deletion_goes_to_the_checked_cluster(clientctl, monkeypatch, kind, prefix):
    other = Node(Store())
    connect_only_to(Network({"127.0.0.1:2379": clientctl.node, "127.0.1.1:1": other}), monkeypatch)
    clientctl("put", "--", prefix, "kept")
    clientctl("put", "--endpoints=127.0.1.1:1", "--", prefix, "left over")
    assert clientctl("check", kind, "--endpoints=127.0.1.1:1", f"--prefix={prefix}") == (3, b"")
    suggested = clientctl.stderr.partition("first: clientctl ")[2]
    assert clientctl(*shlex.split(suggested)) == (0, b"1\n")
    assert clientctl("get", "--print-value-only", "--", prefix) == (0, b"kept\n")


def test_the_suggested_deletion_has_the_credentials_but_no_password():
    settings = Settings(("n1:2379",), cacert="ca.crt", user="app:secret", insecure_transport=False)
    assert settings.how_to_delete("a/") == (
        "clientctl del --prefix a/ --endpoints=n1:2379 --user=app --cacert=ca.crt --insecure-transport=false"
    )


@pytest.mark.usefixtures("fast")
def test_failed_writes_are_counted(clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise NotDone(errors.RESOURCE_EXHAUSTED, "no space")

    monkeypatch.setattr(Client, "put", refuse)
    status, out = clientctl("check", "perf")
    assert (status, out.splitlines()[:2]) == (1, [b"FAIL: too many errors", b"FAIL: ERROR(no space) -> 60"])


@pytest.mark.usefixtures("fast")
def test_an_interrupted_check_deletes_its_keys(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, calls = Client.put, count()

    async def interrupting(*args: Any, **options: Any) -> PutResponse:
        if next(calls) == 20:
            signal.raise_signal(signal.SIGINT)
        return await put(*args, **options)

    monkeypatch.setattr(Client, "put", interrupting)
    assert clientctl("check", "perf") == (130, b"")
    assert clientctl.stderr == "interrupted; the keys written by the check have been deleted\n"
    assert clientctl.node.writes > 20
    assert clientctl("get", "", "--prefix", "--count-only") == (0, b"0\n")


@pytest.mark.usefixtures("fast")
def test_datascale(clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    bytes_used = iter([10 << 20, 13 << 20])

    async def read_metric(*_: object) -> float:
        return next(bytes_used)

    monkeypatch.setattr("clientctl.cli.diagnosis.check.read_metric", read_metric)
    assert clientctl("check", "datascale") == (
        0,
        b"Start data scale check for work load [50 key-value pairs, 1024 bytes per key-value, "
        b"5 concurrent clients].\nPASS: Approximate system memory used : 3.00 MB.\n",
    )
    assert clientctl.node.writes >= 50
    assert clientctl("get", "", "--prefix", "--count-only") == (0, b"0\n")


@NEEDS_ETCD
@pytest.mark.usefixtures("small")
def test_datascale_reads_the_memory_of_an_etcd(both: tuple[Etcd, Etcd]) -> None:
    _, clientctl = both
    done = clientctl("check", "datascale", "--auto-compact", "--auto-defrag")
    assert (done.returncode, done.stderr) == (0, b"")
    assert b"PASS: Approximate system memory used" in done.stdout.splitlines()[-1]
