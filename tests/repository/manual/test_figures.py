"""The comparisons that `make figures` runs yield every figure that the README and the benchmarks page show.

That takes more than half an hour, so these tests make up results for the commands that it would run.
"""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.commands.compare import FAILOVER_PATHS, QUICK, compare
from bench.comparison import PRODUCTION, access_paths, chosen_tasks, order, tasks
from bench.config import COMPARE_COMPACTING_S
from bench.main import main
from bench.results.compare_tables import rate_of
from bench.trials.faults import SIGNAL_FAULTS
from docs.generators import large_store, ordinary_load
from docs.generators.figures import BLOCKS, OF_OTHER_MODULES, PAGE, README, ROOT, fill_pages, medians

BLOCK = r"(?s)<!-- figures: (.+?) -->(.*?)<!-- end -->"
ETCDLOAD = SimpleNamespace()
LATENCY_MS = {"etcd": 2.0, "stock": 3.0, "third": 2.0}
RATE = {"etcd": 1000, "stock": 2000, "third": 950}


def flags_of(comparison):
    argv = ["make", "--dry-run", "--always-make", "--no-print-directory", f"build/figures/{comparison}.json"]
    recipe = subprocess.run(argv, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    (arguments,) = re.findall(r"bench compare (.+) --json", recipe)
    # click caches the help option of a command's first context, so this one needs the program's settings.
    given = compare.make_context("compare", shlex.split(arguments), **main.context_settings).params
    defaults = QUICK | {"third": None, "compacting_seconds": COMPARE_COMPACTING_S}
    return defaults | {name: value for name, value in given.items() if value is not None}


def made_up_results(flags):
    rows = PRODUCTION if flags["production"] else tasks(flags["quick"], ETCDLOAD)
    chosen = chosen_tasks(rows, flags["wanted"], quick=flags["quick"])
    paths = access_paths(flags["ways"], has_third=bool(flags["third"]))
    runs = [
        {"round": number, "task": task.name, "way": path.name, "clients": task.clients}
        | {"rate": task.rate or task.share_of_peer, "generator": "compiled", "limited": False, "errors": {}}
        | {"ops_per_s": RATE.get(path.name, 500), "busiest_cpu_s_per_1000": 0.1, "anonymous_bytes": 2**27}
        | {"latency_ms": dict.fromkeys(("p50", "p99"), LATENCY_MS.get(path.name, 1.0))}
        for number, task, path in order(flags["rounds"], chosen, paths)
    ]
    outage = {"summary_ms": {name: {"p50": 70, "max": 90} for name in ("unavailable", "longest_wait")}}
    outage |= {
        "errors": {"a timeout": 4},
        "rate": 200.0,
        "trials": [{"unavailable_ms": ms} for ms in (90, 60, 70)],
    }
    failing = [path.name for path in paths if flags["trials"] and path.name in FAILOVER_PATHS]
    return {
        "flags": flags,
        "ways": {path.name: path.title for path in paths},
        "runs": runs,
        "failover": dict.fromkeys(SIGNAL_FAULTS, dict.fromkeys(failing, outage)),
        "idle_cpu_share": {"etcd": 0.05, "proxy": 0.1},
        "host": {"cores": 2, "cpu": "some CPU"},
        "versions": dict.fromkeys(("raftd", "python", "etcd"), "1.0"),
        "disk": {"fdatasync_p50_ms": 0.3},
    }


@pytest.fixture(scope="module")
def documents():
    (comparisons,) = re.findall(
        r"^COMPARISONS = (.+)", (ROOT / "deploy/make/figures.mk").read_text(), re.MULTILINE
    )
    return {name: made_up_results(flags_of(name)) for name in comparisons.split()}


@pytest.fixture
def copy(tmp_path):
    for page in (README, PAGE):
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / page, tmp_path / page)
    return tmp_path


def blocks_in(root):
    return {
        (page, name): content
        for page in (README, PAGE)
        for name, content in re.findall(BLOCK, (root / page).read_text())
        if name not in OF_OTHER_MODULES
    }


def test_one_run_rewrites_every_block(documents, copy):
    assert fill_pages(copy, documents) == []
    before, after = blocks_in(ROOT), blocks_in(copy)
    assert after.keys() == BLOCKS.keys()
    assert not [block for block in after if after[block] == before[block]]
    assert "| leader silent: failed writes in all trials | 4 | 4 | 4 | 4 |" in after[PAGE, "failovers"]


def test_the_steady_state_alone_gives_the_readmes_rate_and_latency(documents, copy):
    steady = documents["steady"]
    fill_pages(copy, {"steady": steady | {"versions": {"python": "3.99.1"}}})
    before, after = blocks_in(ROOT), blocks_in(copy)
    assert [name for (page, name) in after if after[page, name] != before[page, name]] == [
        "speed",
        "steady state",
    ]
    assert "These are 3 rounds of 60 s." in after[PAGE, "steady state"]
    block = after[README, "speed"]
    assert "| throughput with 64 clients, puts/s | 1,000 | 2,000, 2.00× (2.00–2.00) |" in block
    assert "| median write latency at that load, ms | 2.0 | 3.0, 1.50× (1.50–1.50) |" in block
    assert "3.99.1" in block


def test_the_readmes_table_compares_failovers_at_equal_timeouts(documents, copy):
    slow = {"errors": {"a timeout": 1000, "no leader": 300}, "trials": [{"unavailable_ms": 1500}]}
    default = documents["default-timeouts"]
    failover = {fault: {"etcd": results["etcd"] | slow} for fault, results in default["failover"].items()}
    fill_pages(copy, documents | {"default-timeouts": default | {"failover": failover}})
    block = " ".join(blocks_in(copy)[README, "failover"].split())
    assert "| failover after the leader crashes, ms | 70 (60–90) | 70 (60–90) |" in block
    assert "| failover after its machine vanishes, ms | 70 (60–90) | 70 (60–90) |" in block
    assert "| failed writes in 5 crashes | 4 | 4 |" in block
    assert "etcd took 1,500 ms after a crash, and failed 1,300 writes" in block


def test_a_figure_follows_from_its_ratio():
    rates = {"etcd": (100, 200, 1000), "stock": (50, 900, 800)}
    runs = [
        {"task": "put", "way": way, "round": number, "ops_per_s": rate, "generator": "", "limited": False}
        for way, its in rates.items()
        for number, rate in enumerate(its)
    ]
    assert medians({"runs": runs}, "put", rate_of) == ["200", "160, 0.80× (0.50–4.50)"]


def test_only_runs_that_include_a_flush_give_a_p99(documents, copy):
    fill_pages(copy, documents)
    blocks = blocks_in(copy)
    assert "p99" not in blocks[PAGE, "production"]
    assert "| put, 200 per second, p99 | 2.0 | 1.0, 0.50× (0.50–0.50) |" in blocks[PAGE, "million"]


def test_a_third_cluster_gives_the_control_and_plain_python(documents, copy):
    fill_pages(copy, documents)
    blocks = blocks_in(copy)
    control = "8 rows, the two differ by at most 5%, and the quartiles of their ratio include 1 in 2."
    assert control in " ".join(blocks[PAGE, "production"].split())
    assert "| put, 64 clients | 500 | 950, 1.90× (1.90–1.90) |" in blocks[PAGE, "plain python"]


def test_a_failed_comparison_leaves_only_its_own_blocks(documents, copy):
    outdated = fill_pages(copy, {name: found for name, found in documents.items() if name != "regions"})
    before, after = blocks_in(ROOT), blocks_in(copy)
    unchanged = [name for (page, name), content in after.items() if content == before[page, name]]
    assert unchanged == ["distances", "distant failovers"]
    assert len(outdated) == len(unchanged)


def test_the_pages_have_a_block_for_each_generator():
    pages = (ROOT / README).read_text() + (ROOT / PAGE).read_text()
    assert {name for name, _ in re.findall(BLOCK, pages)} >= set(OF_OTHER_MODULES)


PROGRAMS = Path(sys.executable).parent


@pytest.mark.needs("nginx")
@pytest.mark.parametrize(
    ("module", "arguments", "rows"),
    [
        ("long_steps", "keys=1000, runs=1", 1),
        ("queues", "{1: 100, 4: 100}, backlogs=[100], rounds=1", 1),
        ("nginx_hop", f"{str(PROGRAMS / 'raftd-bench')!r}, rounds=1, seconds=1", 3),
    ],
    ids=["long steps", "queues", "nginx"],
)
def test_a_small_run_fills_its_table(module, arguments, rows):
    """It has a process of its own, because `multiprocessing` leaves a child until the interpreter exits."""
    program = f"from docs.generators.{module} import block; print(block({arguments}))"
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)
    assert len(re.findall(r"^\| .+ \| [\d,.]+ \| [\d,.]+ \|$", printed, re.MULTILINE)) == rows


@pytest.mark.needs("etcdctl")
def test_a_small_store_fills_its_column(monkeypatch):
    monkeypatch.setattr(large_store, "ROUNDS", 1)
    samples = large_store.measure(PROGRAMS / "raftd", PROGRAMS / "clientctl", keys=200)
    assert {"s to write the keys", "MiB allocated by the restore"} < samples.keys()
    assert all(value > 0 for (value,) in samples.values())


def test_an_ordinary_load_is_compared_on_both_disks(monkeypatch):
    def measure(server, etcdload, sync_delay_ms, *sizes):
        return {"p50_ms": (1.5 if server == "raftd" else 1.0) + sync_delay_ms, "p99_ms": 4.0}

    monkeypatch.setattr(ordinary_load.etcd, "find", lambda: "etcd")
    monkeypatch.setattr(ordinary_load, "measure", measure)
    block = ordinary_load.block("raftd", "etcdload")
    assert "| median write latency in ms, fast disk | 1.0 | 1.5, 1.50× |" in block
    assert "| median write latency in ms, syncs delayed by 2 ms | 3.0 | 3.5, 1.17× |" in block
    assert "| p99 write latency in ms, fast disk | 4.0 | 4.0, 1.00× |" in block
