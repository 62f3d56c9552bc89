"""A slice of `make torture`."""

import os
import subprocess
import sys
from itertools import islice

import pytest

from tests.e2e.torture.bugs import BUGS, UNSYNCED_JOURNAL, failure_with
from tests.e2e.torture.crashes.search import Search
from tests.e2e.torture.hardware import Hardware, build_library
from tests.e2e.torture.nemesis import FAULTS, episodes
from tests.e2e.torture.run import NEEDS, Plan, run
from tests.harness.seeded_bugs.suite import ROOT

STATES = 200
SLICE = ("power-loss:all", "partition:leader", "reordering:follower", "kill:proxy")
YEAR_S = 365 * 86_400


def test_a_seed_gives_each_fault_its_turn():
    def one_round(seed):
        return list(islice(episodes(seed, list(FAULTS)), len(FAULTS)))

    assert one_round(1) == one_round(1) != one_round(2)
    assert {first.fault.name for first, *_ in one_round(1)} == set(FAULTS)


def test_the_page_names_each_fault():
    page = (ROOT / "tests/e2e/torture/README.md").read_text()
    assert not [name for name in FAULTS if f"`{name}`" not in page]


def test_each_bug_applies_to_the_source():
    assert not [edit.bug for edit in BUGS if (ROOT / edit.file).read_text().count(edit.before) != 1]


@pytest.mark.needs("gcc")
def test_a_store_sees_the_free_space_of_its_hardware(tmp_path):
    hardware = Hardware(build_library(tmp_path), tmp_path / "data")
    hardware.controls.free_bytes = 1 << 20
    script = (
        "import sys; from raftd.store import Store; print(Store.open(sys.argv[1], tables=['t']).free_bytes())"
    )
    command = [*hardware.prefix, sys.executable, "-c", script, hardware.directory]
    assert int(subprocess.check_output(command)) == 1 << 20


@pytest.mark.needs("gcc")
def test_the_clock_of_one_process_jumps(tmp_path):
    hardware = Hardware(build_library(tmp_path), tmp_path / "data")
    hardware.controls.clock_offset_s = -YEAR_S
    command = [sys.executable, "-c", "import time; print(time.time())"]
    jumped, real = (float(subprocess.check_output([*prefix, *command])) for prefix in (hardware.prefix, ()))
    assert real - jumped == pytest.approx(YEAR_S, rel=0.01)


@pytest.mark.needs("gcc")
def test_the_store_survives_power_losses(tmp_path):
    search = Search(build_library(tmp_path), tmp_path, seed=1)
    while search.counts["states"] < STATES:
        search.add_life()


@pytest.mark.needs("gcc")
def test_a_missing_sync_is_caught(tmp_path):
    assert "power loss in call" in failure_with(UNSYNCED_JOURNAL, tmp_path)


@pytest.mark.needs(*NEEDS)
async def test_a_cluster_keeps_its_guarantees_under_faults(tmp_path):
    plan = Plan(seed=1, nodes=3, faults=SLICE, seconds=0, rate=30, election_timeout_ms=1200)
    summary = await run(plan, tmp_path / "run")
    assert summary.problems == []
    assert set(summary.faults) == set(SLICE)
    assert summary.counts["revisions of answered writes"]
    assert summary.counts.keys() & {"passwords changed", "roles replaced"}


@pytest.mark.needs("go")
def test_the_saturating_load_tells_right_answers_from_wrong_ones(tmp_path):
    environ = os.environ | {"GOCACHE": str(tmp_path), "GO111MODULE": "off", "GOFLAGS": ""}
    command = ["go", "test", "-vet=off", "checker.go", "checker_test.go"]
    subprocess.run(command, cwd=ROOT / "bench/etcdload", env=environ, check=True)
