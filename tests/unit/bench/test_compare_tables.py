"""From runs to ratios: medians, spreads, and the marks of what limits them."""

from typing import Any

from bench.comparison import PRODUCTION, access_paths
from bench.results.compare_tables import (
    LIMITED_NOTE,
    OURS_LIMITED_NOTE,
    cell,
    cpu_of,
    headline,
    notes,
    p99_of,
    rate_of,
    ratio_text,
    tables,
)
from bench.tables import TERMINAL_COLUMNS, aligned, markdown

TASK = "put, 64 clients"
ACCESS_PATHS = {"proxy": "raftd via proxyd", "leader": "raftd", "stock": "stock", "etcd": "etcd"}


def run(
    way: str, round_number: int, rate: float, *, generator: str = "python", limited: bool = False
) -> dict[str, Any]:
    return {
        "task": TASK, "what": "put", "clients": 64, "way": way, "round": round_number, "ops_per_s": rate,
        "generator": generator, "limited": limited, "errors": {}, "cpu_s_per_1000": 1000 / rate,
        "latency_ms": {"p50": 64_000 / rate, "p90": None, "p99": None, "p999": None, "max": 99.0},
        "cpu_shares": [0.5, 0.25], "wait_shares": [0.0, 0.1],
        "busiest_cpu_s_per_1000": 0.1, "resident_bytes": 3 << 20, "anonymous_bytes": 1 << 20,
    }  # fmt: skip


def document(runs: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "ways": ACCESS_PATHS,
        "runs": runs,
        "failover": {"kill": {}, "term": {}},
        "idle_cpu_share": {"proxy": 0.05, "etcd": 0.01},
    }


def test_a_ratio_is_the_median_of_the_rounds_ratios_with_their_quartiles() -> None:
    rates = [(3000, 1500), (300, 100), (2000, 2000), (900, 100), (400, 160)]
    ours = [run("proxy", number, rate) for number, (rate, _) in enumerate(rates)]
    theirs = [run("etcd", number, rate) for number, (_, rate) in enumerate(rates)]
    assert ratio_text(cell(ours, TASK, "proxy"), cell(theirs, TASK, "etcd")) == "2.50 (2.00–3.00)"
    assert ratio_text(cell(ours, TASK, "proxy"), cell(theirs, TASK, "etcd"), cpu_of) == "0.40 (0.33–0.50)"
    assert ratio_text(cell(ours, TASK, "proxy"), cell(theirs, TASK, "etcd"), p99_of) == "–"


def test_the_peer_gets_the_better_of_two_generators() -> None:
    runs = [
        run("proxy", 1, 4000),
        run("etcd", 1, 1000, limited=True),
        run("etcd", 1, 8000, generator="compiled"),
    ]
    etcd = cell(runs, TASK, "etcd")
    assert etcd is not None
    assert (etcd.generator, etcd.limited, etcd.median(rate_of)) == ("compiled", False, 8000)
    assert ratio_text(cell(runs, TASK, "proxy"), etcd) == "0.50 (0.50–0.50)"
    shown = dict(tables(document(runs), aligned))
    assert "8,000 c" in shown["Operations per second (median of the rounds; c: by the compiled client)"]
    # Both are shown, so that a reader who distrusts one of them sees what the other says.
    check = shown["etcd by both load generators: Python, compiled"]
    assert "1,000, 8,000" in check
    assert "0.12 (0.12–0.12)" in check
    assert "50%, 10%" in check


def test_at_an_equal_rate_the_generator_with_the_lower_p99_is_used() -> None:
    def paced(way: str, rate: float, p99_ms: float, generator: str) -> dict[str, Any]:
        made = run(way, 1, rate, generator=generator) | {"rate": 1000, "unsent": 7}
        made["latency_ms"] = {**made["latency_ms"], "p99": p99_ms}
        return made

    late = paced("etcd", 900, 2.0, "python")
    runs = [paced("proxy", 1000, 30.0, "python"), late, paced("etcd", 990, 20.0, "compiled")]
    etcd = cell(runs, TASK, "etcd")
    assert etcd is not None
    assert etcd.generator == "compiled"
    assert ratio_text(cell(runs, TASK, "proxy"), etcd, p99_of) == "1.50 (1.50–1.50)"
    late["ops_per_s"] = 995
    its = cell(runs, TASK, "etcd")
    assert its is not None
    assert its.generator == "python"
    late["rate"] = 990
    said = notes(document(runs))
    assert f"{TASK}: the rounds offered 990 to 1,000 per second." in said
    assert f"{TASK}, raftd via proxyd: 7 were due and never sent: no client was free." in said


def test_the_summary_has_one_task_and_all_errors() -> None:
    runs = [
        run("proxy", number, rate) | {"task": "put, 256 clients"} for number, rate in ((1, 640), (2, 1280))
    ]
    runs += [run("stock", 1, 1) | {"errors": {"gone": 2}}, run("etcd", 1, 1) | {"errors": {"gone": 3}}]
    top = headline(runs, "put, 256 clients", "proxy")
    assert top["ops_per_s"] == 960
    assert (top["latency_ms"]["p50"], top["latency_ms"]["p99"], top["latency_ms"]["max"]) == (75, None, 99)
    assert top["errors"] == {"gone": 5}
    assert headline([run("etcd", 1, 1)], TASK, "proxy")["ops_per_s"] is None


def test_a_ratio_that_python_limited_is_marked_and_the_mark_explained() -> None:
    runs = [run("proxy", 1, 4000, limited=True), run("etcd", 1, 1000, limited=True)]
    shown = "".join(table for _, table in tables(document(runs), markdown))
    assert "4.00*† (4.00–4.00)" in shown
    found = notes(document(runs))
    assert LIMITED_NOTE in found
    assert OURS_LIMITED_NOTE in found
    fair = document([run("proxy", 1, 4000), run("etcd", 1, 1000)])
    assert LIMITED_NOTE not in notes(fair)


def test_only_what_was_measured_is_shown() -> None:
    runs = [run(way, 1, 4000, generator="compiled") for way in ("stock", "etcd")]
    shown = tables(document(runs), aligned)
    assert [title for title, _ in shown if "divided by" in title] == [
        "stock, divided by etcd: median of the rounds' ratios (quartiles)"
    ]
    assert not [table for _, table in shown if "raftd" in table or "same generator" in table]


def test_the_widest_comparison_fits_a_terminal_and_loses_no_figure() -> None:
    ways = {path.name: path.title for path in access_paths((), has_third=True)}
    latency = {"latency_ms": {"p50": 1234.0, "p99": 12_345.0}}
    runs = [run(way, 1, 54_321) | latency | {"task": task.name} for way in ways for task in PRODUCTION]
    shown = "\n".join(table for _, table in tables(document(runs) | {"ways": ways}, aligned))
    assert max(map(len, shown.splitlines())) <= TERMINAL_COLUMNS
    assert shown.count("54,321") == shown.count("1,234 / 12,345") == len(runs)


def test_errors_are_listed_with_where_they_occurred() -> None:
    failing = run("stock", 1, 100)
    failing["errors"] = {"UNAVAILABLE: gone": 3}
    assert f"{TASK}, stock: 3 × UNAVAILABLE: gone" in notes(document([failing]))
