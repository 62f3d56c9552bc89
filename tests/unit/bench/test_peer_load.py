"""Parsing the output of third-party load generators."""

import json
import shlex
from pathlib import Path

import pytest

from bench.generator.peer_load import PeerLoad, parse_benchmark, parse_etcdload
from bench.generator.processes import LoadFailed
from bench.generator.workload import Workload

ETCDLOAD = {
    "clients": 64, "errors": {"deadline": 2}, "longest_gap_ms": 20.0, "max_ms": 21.5, "op": "put",
    "ops": 26113, "ops_per_s": 6528.2, "p50_ms": 9.6, "p90_ms": 13.1, "p99_ms": 16.9,
}  # fmt: skip

BENCHMARK = """
Summary:
  Total:	4.5678 secs.
  Slowest:	0.1042 secs.
  Fastest:	0.0011 secs.
  Average:	0.0089 secs.
  Stddev:	0.0037 secs.
  Requests/sec:	2189.2383

Response time histogram:
  0.0011 [1]	|
  0.0114 [9000]	|∎∎∎∎∎∎∎∎∎∎∎∎∎∎

Latency distribution:
  10% in 0.0053 secs.
  50% in 0.0083 secs.
  90% in 0.0131 secs.
  99% in 0.0212 secs.
  99.9% in 0.0712 secs.

Error distribution:
  [3]	rpc error: code = Unavailable desc = etcdserver: leader changed
"""


def test_the_line_of_etcdload_is_read() -> None:
    figures = parse_etcdload("warming up\n" + json.dumps(ETCDLOAD) + "\n")
    assert (figures.operations, figures.ops_per_s) == (26113, 6528.2)
    assert figures.latency_ms == {"p50": 9.6, "p90": 13.1, "p99": 16.9, "p999": None, "max": 21.5}
    assert figures.errors == {"deadline": 2}


def test_the_summary_of_etcds_benchmark_is_read() -> None:
    figures = parse_benchmark(BENCHMARK)
    assert (figures.operations, figures.ops_per_s) == (10_000, 2189.2383)
    latency = {"p50": 8.3, "p90": 13.1, "p99": 21.2, "p999": 71.2, "max": 104.2}
    assert figures.latency_ms == pytest.approx(latency)
    assert figures.errors == {"rpc error: code = Unavailable desc = etcdserver: leader changed": 3}


@pytest.mark.parametrize("output", ["", "hello", "{}", "[1]", '{"ops": "many"}'])
def test_other_output_is_refused(output: str) -> None:
    with pytest.raises(LoadFailed, match="printed no"):
        parse_etcdload(output)
    with pytest.raises(LoadFailed, match="printed no"):
        parse_benchmark(output)


def test_a_missing_program_is_noticed_before_anything_runs() -> None:
    with pytest.raises(LoadFailed, match="no program /nowhere/etcdload"):
        PeerLoad("/nowhere/etcdload -conns 5")


CLOSED = Workload("put", ("127.0.0.1:1", "127.0.0.1:2"), clients=64, connections=8, seconds=2.0)
OPEN = Workload("put", ("127.0.0.1:1",), clients=64, connections=8, seconds=2.0, rate=500.0)
OPEN_READS = Workload("get", ("127.0.0.1:1",), clients=64, connections=8, seconds=2.0, rate=500.0)


def program(path: Path, help_text: str, output: str) -> str:
    """A load generator that notes how it was called; -help goes to stderr with status 2, as Go has it."""
    path.write_text(
        "#!/bin/sh\n"
        f'if [ "$1" = -help ]; then echo {shlex.quote(help_text)} >&2; exit 2; fi\n'
        f'echo "$@" >> {path}.calls\n'
        f"cat <<'END'\n{output}\nEND\n"
    )
    path.chmod(0o755)
    return str(path)


async def test_an_open_loop_is_asked_of_a_generator_that_says_it_can(tmp_path: Path) -> None:
    with_rate = program(tmp_path / "load", "  -op string\n  -rate float\n", json.dumps(ETCDLOAD))
    peer_load = PeerLoad(with_rate)
    assert peer_load.can(OPEN)
    assert peer_load.can(OPEN_READS)
    assert (await peer_load.run(OPEN, 0.0, peer=True)).operations == 26113
    assert (await peer_load.run(CLOSED, 0.0, peer=True)).operations == 26113
    opened, closed = (tmp_path / "load.calls").read_text().splitlines()
    assert opened.endswith("-timeout 5s -rate 500")
    assert "-endpoints 127.0.0.1:1,127.0.0.1:2 -op put -clients 64 -seconds 2.0 -size 256" in closed
    assert "-rate" not in closed
    without = PeerLoad(program(tmp_path / "plain", "  -op string\n  -separate\n", ""))
    assert without.can(CLOSED)
    assert not without.can(OPEN)


async def test_etcds_benchmark_is_sized_by_its_previous_rate(tmp_path: Path) -> None:
    """It takes a number of operations and not a time."""
    peer_load = PeerLoad(program(tmp_path / "benchmark", "", BENCHMARK))
    assert peer_load.can(OPEN)
    assert not peer_load.can(OPEN_READS)
    await peer_load.run(CLOSED, 300.0, peer=True)
    await peer_load.run(CLOSED, 300.0, peer=True)
    await peer_load.run(CLOSED, 300.0, peer=False)
    await peer_load.run(OPEN, 0.0, peer=True)
    calls = (tmp_path / "benchmark.calls").read_text().splitlines()
    totals = [next(word for word in call.split() if word.startswith("--total")) for call in calls]
    assert totals == ["--total=600", "--total=4378", "--total=600", "--total=1000"]
    assert calls[-1].endswith("--rate=500")
