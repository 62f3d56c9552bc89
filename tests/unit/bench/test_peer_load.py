"""Parsing the output of third-party load generators."""

import json
import shlex
from pathlib import Path

import pytest

from bench.generator.peer_load import PeerLoad, parse_etcdload
from bench.generator.processes import LoadFailed
from bench.generator.workload import Workload

ETCDLOAD = {
    "clients": 64, "errors": {"deadline": 2}, "longest_gap_ms": 20.0, "max_ms": 21.5, "op": "put",
    "ops": 26113, "ops_per_s": 6528.2, "p50_ms": 9.6, "p90_ms": 13.1, "p99_ms": 16.9,
}  # fmt: skip


def test_the_line_of_etcdload_is_read() -> None:
    figures = parse_etcdload("warming up\n" + json.dumps(ETCDLOAD) + "\n")
    assert (figures.operations, figures.ops_per_s) == (26113, 6528.2)
    assert figures.latency_ms == {"p50": 9.6, "p90": 13.1, "p99": 16.9, "p999": None, "max": 21.5}
    assert figures.errors == {"deadline": 2}


@pytest.mark.parametrize("output", ["", "hello", "{}", "[1]", '{"ops": "many"}'])
def test_other_output_is_refused(output: str) -> None:
    with pytest.raises(LoadFailed, match="did not print a line"):
        parse_etcdload(output)


def test_a_missing_program_is_noticed_before_anything_runs() -> None:
    with pytest.raises(LoadFailed, match="cannot find the program /nowhere/etcdload"):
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
    assert (await peer_load.run(OPEN)).operations == 26113
    assert (await peer_load.run(CLOSED)).operations == 26113
    opened, closed = (tmp_path / "load.calls").read_text().splitlines()
    assert opened.endswith("-timeout 5s -rate 500")
    assert "-endpoints 127.0.0.1:1,127.0.0.1:2 -op put -clients 64 -seconds 2.0 -size 256" in closed
    assert "-rate" not in closed
    without = PeerLoad(program(tmp_path / "plain", "  -op string\n  -separate\n", ""))
    assert without.can(CLOSED)
    assert not without.can(OPEN)
