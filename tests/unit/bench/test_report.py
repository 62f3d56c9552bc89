"""What the page of `measure` and a comparison say, given the figures."""

import json
import lzma
import re
from pathlib import Path
from typing import get_args

import pytest
from click.testing import CliRunner

from bench.commands.report import _ROW_BUILDERS
from bench.live.conditions import Reading, described, machines, resources_in
from bench.main import main
from bench.model.cluster import Cluster
from bench.model.common import Kind
from bench.results.compare_tables import PEER
from bench.results.document import heading, in_current_form, shown_afterwards
from bench.results.measure_page import page
from bench.results.measure_runs import unexpected_errors
from bench.results.measure_summary import caveats, key_figures, summary
from bench.results.regressions import _FIGURES, failures, reasons_not_to_compare
from bench.statistics import summarize_ns
from bench.trials.outages import failover_figures
from bench.trials.trial import Trial
from clientctl.tools.members.cluster_status import ClusterStatus
from raftd.shared.pb.table_pb2 import ServerReport, ServerResources


def step(clients, ops_per_s, rate=None):
    return {"operation": "put", "clients": clients, "rate": rate, "errors": {}} | {
        "ops_per_s": ops_per_s,
        "operations": ops_per_s,
        "latency_ms": summarize_ns([clients * 4_000_000] if ops_per_s else []),
        "generator": {"limited": False, "space_limit_reached": False},
    }


def throughput(ops_per_s, p99_ms=40, **changes):
    """Return the long run of puts."""
    figures = {"latency_ms": summarize_ns([p99_ms * 1_000_000]), "duration_s": 22}
    return {"put": step(12, ops_per_s) | figures | changes}


def report(rates=(200, 5000, 4800), **changes):
    flags = {"endpoints": ["a:1"], "seconds": 1, "value_size": 1, "tls": False, "user": "", "protocol": ""}
    flags |= {"p99_ms": 50, "min_rate": None, "local": False}
    trial = Trial(1, "<n1>", elected=60, unavailable=80, acknowledged_at=[-500, -5, 0, 80, 85, 400])
    return {
        **heading("measure", flags, None),
        "runs": [step(1, 100, rate=100), *map(step, (1, 8, 64), rates, strict=False)],
        "faults": {"kill": failover_figures([trial])},
        "cluster": described(ClusterStatus()),
        "throughput": throughput(3000),
        "half_load": {},
        "min_rate": None,
        "machines": [],
        "interrupted": False,
        "problems": [],
        **changes,
    }


def test_a_report_begins_with_the_key_figures():
    top = page(report()).partition("<section")[0]
    assert re.findall("</dt><dd>(.+?)<", top) == ["4 ms", "3,000 puts/s", "not measured", "80 ms"]
    assert "3,000 puts/s (12 clients; median 40 ms, 99 % within 40 ms)" in summary(report())
    assert "5,000" not in top  # the rate of a short step
    assert key_figures(report(faults={}))[-1].value == "not measured"


@pytest.mark.parametrize("show", [page, summary])
@pytest.mark.parametrize(("protocol", "is_batched"), [("session", True), ("etcd", False), ("grpcio", False)])
def test_batching_clients_are_told_from_stock_clients(show, protocol, is_batched):
    shown = " ".join(show(report(flags=report()["flags"] | {"protocol": protocol})).split())
    assert ("batch their calls" in shown, "--protocol etcd" in shown) == (is_batched, is_batched)


@pytest.mark.parametrize("show", [page, summary])
@pytest.mark.parametrize(("put_steps", "get_steps"), [(1, 3), (3, 1)])
def test_every_run_is_shown(show, put_steps, get_steps):
    rates = iter(range(701, 800))

    def run(operation, clients=1, rate=None):
        return step(clients, next(rates), rate) | {"operation": operation, "duration_s": 22}

    counts = {"put": put_steps, "get": get_steps}
    runs = [run(name, rate=100) for name in counts]
    runs += [run(name, 8**power) for name, count in counts.items() for power in range(count)]
    long_runs, halves = ({name: run(name, rate=rate) for name in counts} for rate in (None, 350))
    minimum = run("put", rate=20) | {"kept_up": True}
    shown = show(report(runs=runs, throughput=long_runs, half_load=halves, min_rate=minimum))
    tables = shown.partition("Throughput: each client")[2]
    assert [rate for rate in range(701, next(rates)) if str(rate) not in tables] == []


@pytest.mark.parametrize("show", [page, summary])
def test_min_rate_has_three_results(show):
    shown = show(report(min_rate=step(20, 900, rate=1000) | {"kept_up": False}))
    assert re.findall(r"--min-rate \w+|(?:ok|FAILED): [^<\n]+", shown) == [
        "--min-rate failed",
        "FAILED: the cluster fell behind, at 900 puts/s",
        "FAILED: the p99 of 80 ms is above 50 ms",
        "ok: no put failed",
    ]


def test_good_news_is_no_warning():
    shown = page(report(machines=[{"programs": ["n1"], "other_cpu_share": 0.05}]))
    assert ("<aside" in shown, "No acknowledged write was lost" in shown) == (False, True)
    assert "No acknowledged write was lost" not in page(report(problems=["k is lost"]))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"rates": (200, 5000, 6000), "throughput": throughput(6000, clients=1024)}, "still rising"),
        (
            {"machines": [{"programs": ["n1", "n2"], "other_cpu_share": 0.5}]},
            "50% on the machine of n1 and n2",
        ),
        ({"problems": ["k is lost"]}, "k is lost"),
        ({"throughput": throughput(700, 70)}, "the p99 of 70 ms is above the bound of 50 ms"),
        ({"throughput": throughput(700, duration_s=5)}, "may have missed the flushes"),
        (
            {"throughput": throughput(700, generator={"limited": True, "space_limit_reached": False})},
            "the load generator was saturated",
        ),
        ({"interrupted": True, "failure": "", "rates": ()}, "partial"),
    ],
)
def test_a_warning_is_at_the_top(changes, words):
    assert words in page(report(**changes)).partition("<section")[0].partition("<aside")[2]


def test_busy_machines_share_one_warning():
    shares = {"n1": 0.5, "n2": 0.1, "p1": 0.3}
    (line,) = caveats(report(machines=[{"programs": [it], "other_cpu_share": shares[it]} for it in shares]))
    assert "on 2 machines (50% on the machine of n1; 30% on the machine of p1)" in line


def test_proxies_that_share_a_name_are_told_apart_by_address():
    names = {"a:1": "p1", "b:1": "proxy", "c:1": "proxy"}
    cluster = described(
        ClusterStatus(proxies={address: ServerReport(name=it) for address, it in names.items()})
    )
    assert [it["name"] for it in cluster["servers"]] == ["p1", "proxy b:1", "proxy c:1"]


def test_recovering_from_a_dip_is_no_rise():
    assert caveats(report((5000, 3000, 5100), throughput=throughput(5000, clients=1024))) == []


@pytest.mark.parametrize(("rates", "points"), [((0, 0, 0), 0), ((1,), 1), ((9, 0, 900_000), 2)])
def test_each_step_with_an_answer_is_drawn_inside_the_chart(rates, points):
    found = re.findall('<circle cx="(.+?)%" cy="(.+?)%"', page(report(rates, throughput={})))
    assert len(found) == 2 * points
    assert all(0 <= float(percent) <= 100 for point in found for percent in point)


def test_the_chart_marks_the_bound_and_the_throughput():
    shown = page(report((1500, 3000), flags=report()["flags"] | {"p99_ms": 32}))
    x, y = re.findall('<circle cx="([^"]+)" cy="([^"]+)"[^>]+"tail"', shown)[-1]  # 3,000 a second, 32 ms
    assert re.search(f'y1="{y}"[^>]+"bound"', shown)
    assert re.search(f'x1="{x}"[^>]+"marker"', shown)


def test_the_summary_fits_a_terminal():
    busy = [{"programs": [f"node number {it}" for it in range(9)], "other_cpu_share": 0.5}]
    assert max(map(len, summary(report(machines=busy)).splitlines())) <= 120


@pytest.mark.parametrize(
    ("clients", "error", "is_expected"),
    [
        (64, "RESOURCE_EXHAUSTED: too many", True),
        (8, "RESOURCE_EXHAUSTED: too many", False),
        (64, "UNAVAILABLE: gone", False),
    ],
)
def test_only_refusals_of_more_clients_than_were_chosen_are_expected(clients, error, is_expected):
    assert bool(unexpected_errors(report(runs=[step(clients, 9) | {"errors": {error: 1}}]))) != is_expected


def test_the_time_line_shades_an_outage_that_begins_after_the_fault():
    trial = Trial(1, "n1", unavailable=60, acknowledged_at=[-100, -50, -1, 20, 80, 100, 150])
    shown = page(report(faults={"term": failover_figures([trial])}))
    writes = [float(x) for x in re.findall('<line x1="([^%]+)[^>]+"write"', shown)]
    begin, width = map(float, re.search('<rect x="([^%]+)%" y="50%" width="([^%]+)', shown).groups())
    assert [begin, begin + width] == pytest.approx(writes[3:5], abs=0.1)


def test_the_time_line_marks_the_fault_and_the_election_between_the_writes():
    shown = page(report(throughput={}))
    (_, last, first, _), (fault, election) = (
        map(float, re.findall(f'<line x1="([^%]+)[^>]+"{style}"', shown)) for style in ("write", "marker")
    )
    assert (fault, election) == pytest.approx((last, last + (first - last) * 60 / 80), abs=0.1)
    assert "fault: &lt;n1&gt;" in shown


@pytest.mark.parametrize(
    ("resources", "words"),
    [
        (ServerResources(cores=1, memory_bytes=1 << 30), "1 core, 1.0 GiB, plain Python"),
        (ServerResources(cores=4, memory_bytes=8 << 30, is_compiled=True), "4 cores, 8.0 GiB, compiled"),
        (None, "cores, memory and build are not reported"),
    ],
)
def test_the_conditions_say_what_each_server_runs_on(resources, words):
    cluster = described(ClusterStatus(proxies={"p:1": ServerReport(resources=resources)}))
    assert f"proxy p:1: {words}" in page(report(cluster=cluster))


def test_servers_on_one_machine_do_not_count_as_each_others_disturbance():
    def reading(busy_s, total_s, **cpu_s):
        times = {"machine": "m", "machine_busy_s": busy_s, "machine_total_s": total_s}
        return Reading(None, {name: ServerResources(process_cpu_s=it, **times) for name, it in cpu_s.items()})

    before = reading(100, 1000, n1=10, n2=10)
    assert machines(before, reading(190, 1100, n1=50, n2=30)) == [
        {"programs": ["n1", "n2"], "other_cpu_share": 0.3}
    ]
    restarted, stopped = reading(190, 1100, n1=50, n2=1), reading(190, 1100, n1=50)
    assert machines(before, restarted) == machines(before, stopped) == []


def test_nginx_and_a_proxyd_that_has_not_answered_do_not_count_as_disturbance():
    def reading(seconds, answering, other):
        times = {"machine_busy_s": 3 * seconds, "machine_total_s": 4 * seconds, "process_cpu_s": seconds}
        resources = ServerResources(machine="m", nginx_cpu_s=seconds, **times)
        siblings = [ServerReport(listen_address=other, resources=resources)]
        found = ClusterStatus(
            proxies={
                "p": ServerReport(name="p1", listen_address=answering, resources=resources, siblings=siblings)
            }
        )
        return Reading(found, resources_in(found))

    before, after = reading(10, "a", "b"), reading(20, "b", "a")
    programs = ["p1 #1", "p1 #2", "NGINX at p1"]
    assert machines(before, after) == [{"programs": programs, "other_cpu_share": 0}]
    assert "through NGINX" in page(report(cluster=described(before.status) | {"members": ["n1"]}))


def compared(folder, one, other, encoding="utf-8", flags=()):
    for name, document in (("one", one), ("other", other)):
        (folder / name).write_text(json.dumps(document), encoding)
    arguments = ["report", str(folder / "one"), str(folder / "other"), *flags]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.mark.parametrize("field", Cluster.__annotations__)
def test_a_comparison_names_each_difference_between_the_clusters(tmp_path, field):
    server = {"name": "n1", "cores": 777, "memory_bytes": 1, "compiled": True}
    value = {"members": ["777"], "releases": ["777"], "servers": [server]}.get(field, 777)
    one = report()
    other = one | {"cluster": one["cluster"] | {field: value}}
    assert "777" in compared(tmp_path, one, other).output.partition("Also different")[2]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_comparison_keeps_the_key_figures_and_the_caveats(tmp_path, encoding):
    output = compared(
        tmp_path, report(), report(throughput=throughput(3000, 70), problems=["k is lost"]), encoding
    ).output
    for words in "one: 4 ms (median", "other: 3,000 puts/s", "above the bound", "other: k is lost":
        assert words in output


@pytest.mark.parametrize("field", ["kind", "runs", "faults", "host", "flags", "versions"])
def test_a_damaged_file_gets_a_one_line_error(tmp_path, field):
    whole = report()
    for damaged in {name: whole[name] for name in whole if name != field}, whole | {field: [None]}:
        (line,) = compared(tmp_path, whole, damaged).output.splitlines()
        assert "other is damaged" in line


@pytest.mark.parametrize("change", [{"directory": "/777"}, {"fdatasync_p50_ms": 777}])
def test_a_comparison_names_a_different_disk(tmp_path, change):
    one = report(disk={"directory": "/tmp", "fdatasync_p50_ms": 1})
    other = one | {"disk": one["disk"] | change}
    assert "777" in compared(tmp_path, one, other).output.partition("Also different")[2]


@pytest.mark.parametrize(("one_ms", "other_ms"), [(0.02, 0.09), (2.0, 2.6)])
def test_noise_is_no_difference(tmp_path, one_ms, other_ms):
    def run(ms):
        cluster = described(ClusterStatus()) | {"sync_p99_ms": ms, "round_trip_ms": ms}
        return report(disk={"directory": "/tmp", "fdatasync_p50_ms": ms}, cluster=cluster)

    assert "Same flags" in compared(tmp_path, run(one_ms), run(other_ms)).output


def judged(folder, one, other, tolerance="20%"):
    result = compared(folder, one, other, flags=["--fail-above", tolerance])
    return result.exit_code, " ".join(result.stderr.split())


def light_load(p50_ms, **changes):
    return [step(1, 100, rate=100) | {"latency_ms": summarize_ns([int(p50_ms * 1e6)])} | changes]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"throughput": throughput(2400)}, "throughput of puts went from 3,000 to 2,400 per second"),
        ({"throughput": throughput(0)}, "throughput of puts went from 3,000 to 0"),
        ({"half_load": throughput(9, errors={"gone": 1})}, "1 operation failed with: gone"),
        ({"runs": light_load(5)}, "write latency went from 4 to 5 ms (a factor of 1.25)"),
        ({"faults": {"kill": failover_figures([Trial(1, "n1", unavailable=100)])}}, "failover time (kill)"),
        ({"runs": light_load(1, errors={"gone": 2})}, "2 operations failed with: gone"),
        ({"problems": ["k is lost"]}, "writes were lost"),
    ],
)
def test_a_regression_fails_and_is_named(tmp_path, changes, words):
    status, complaint = judged(tmp_path, report(), report(**changes))
    assert (status, words in complaint) == (1, True), complaint
    assert compared(tmp_path, report(), report(**changes)).exit_code == 0


@pytest.mark.parametrize(
    "changes",
    [
        {"throughput": throughput(2500)},
        {"throughput": throughput(9000)},
        {"runs": light_load(1)},
        {"rates": (1, 2)},
    ],
)
def test_a_small_loss_a_gain_and_slower_short_steps_are_no_regression(tmp_path, changes):
    assert judged(tmp_path, report(), report(**changes)) == (0, "")


@pytest.mark.parametrize("flag", [{"p99_ms": 20}, {"value_size": 9}, {"tls": True}, {"protocol": "etcd"}])
def test_runs_of_different_loads_are_not_judged(tmp_path, flag):
    status, complaint = judged(tmp_path, report(), report(flags=report()["flags"] | flag))
    assert (status, "not comparable" in complaint) == (2, True)


@pytest.mark.parametrize(("path", "counts"), [("proxy", True), (PEER, False)])
def test_lost_writes_in_a_failover_of_compare_are_a_regression(path, counts):
    document = {"kind": "compare", "runs": [], "failover": {"kill": {path: {"problems": ["k is lost"]}}}}
    assert list(failures(document)) == ["writes were lost or applied twice"] * counts


def test_a_partial_run_is_not_judged(tmp_path):
    status, complaint = judged(tmp_path, report(), report(interrupted=True, failure=""))
    assert (status, "other ended early" in complaint) == (2, True)


@pytest.mark.parametrize("text", ["-5%", "nan", "a fifth", "", pytest.param("9" * 400, id="infinite")])
def test_a_tolerance_must_be_a_percentage(tmp_path, text):
    assert (
        "is not a percentage" in compared(tmp_path, report(), report(), flags=[f"--fail-above={text}"]).stderr
    )


@pytest.mark.parametrize("percent", [0, 20, 100, 900, 100_000])
@pytest.mark.parametrize(("margin", "status"), [(0.99, 0), (1.01, 1)])
def test_a_tolerance_is_the_same_factor_for_a_rate_and_a_time(tmp_path, percent, margin, status):
    factor = (1 + percent / 100) * margin
    for worse in report(throughput=throughput(3000 / factor)), report(runs=light_load(4 * factor)):
        assert judged(tmp_path, report(), worse, f"{percent}%")[0] == status


def test_a_rate_that_cannot_fall_is_not_counted_as_compared(tmp_path):
    stalled = report(throughput=throughput(0))
    output = " ".join(compared(tmp_path, stalled, stalled, flags=["--fail-above=20%"]).output.split())
    assert "(2 compared: write latency, failover time (kill))" in output
    assert re.search("Not compared[^.]+throughput of puts", output)
    stalled |= {"runs": [], "faults": {}}
    assert judged(tmp_path, stalled, stalled)[0] == 2


def saved_by_0_5_0():
    path = Path(__file__).parents[2] / "releases" / "43c3d62c-measure.json.xz"
    return json.loads(lzma.decompress(path.read_bytes()))


def saved_by_0_4_0():
    old = saved_by_0_5_0()
    del old["sustainable"], old["flags"]["p99_ms"], old["flags"]["local"]
    return old


def saved_without_machines():
    old = saved_by_0_4_0()
    del old["machines"], old["cluster"]["nginx"], old["cluster"]["servers"]
    return old


@pytest.mark.parametrize("saved", [saved_by_0_5_0, saved_by_0_4_0, saved_without_machines])
def test_an_old_result_is_judged_only_by_the_figures_that_mean_the_same(tmp_path, saved):
    new = in_current_form(saved(), "old")
    assert "this needs a release later than 0.5.0" in page(new)
    new |= {"throughput": throughput(1), "flags": new["flags"] | {"p99_ms": 50}}
    for pair in (saved(), new), (new, saved()):
        result = compared(tmp_path, *pair, flags=["--fail-above=0%"])
        assert (result.exit_code, "sustainable" in result.output) == (0, False)
        assert re.search("Not compared[^.]+throughput of puts", result.output)
    new["runs"] = [run | {"ops_per_s": 900} for run in new["runs"]]
    assert "best short step of puts went from 9,472 to 900" in judged(tmp_path, saved(), new)[1]


@pytest.mark.parametrize(("error", "status"), [("UNAVAILABLE: gone", 1), ("RESOURCE_EXHAUSTED: too many", 0)])
def test_failures_in_the_search_of_an_old_result_still_count(tmp_path, error, status):
    failed = saved_by_0_5_0()
    failed["sustainable"]["put"]["attempts"][0]["errors"] = {error: 1}
    assert judged(tmp_path, saved_by_0_5_0(), failed)[0] == status


@pytest.mark.parametrize("field", ["kind", "runs", "flags", "sustainable"])
def test_a_damaged_old_result_gets_a_one_line_error(tmp_path, field):
    (line,) = compared(tmp_path, report(), saved_by_0_5_0() | {field: [None]}).output.splitlines()
    assert "other is damaged" in line


@pytest.mark.parametrize(("delay_ms", "is_refused"), [(2, True), (0, False)])
def test_an_old_comparison_with_delayed_syncs_is_not_comparable(delay_ms, is_refused):
    new = heading("compare", {"sync_delay_ms": delay_ms}, None) | {"ways": {}}
    old = in_current_form(new | {"schema_version": 2}, "old")
    assert ("LMDB's second sync differs" in reasons_not_to_compare(old, new, ("", ""))[0]) == is_refused


def test_what_a_run_chooses_at_random_is_no_difference(tmp_path):
    def run(port, prefix):
        flags = {
            "local": True,
            "endpoints": [f"h:{port}"],
            "prefix": f"{prefix}bench-{port:012}/",
            "token": port,
        }
        cluster = described(ClusterStatus(proxies={f"h:{port}": ServerReport()}))
        return report(flags=report()["flags"] | flags, cluster=cluster)

    assert "Same flags" in compared(tmp_path, run(1, "a/"), run(2, "a/")).output
    assert "prefix: a/ | b/" in compared(tmp_path, run(1, "a/"), run(2, "b/")).output


def test_every_kind_of_result_can_be_compared():
    assert set(_ROW_BUILDERS) == set(_FIGURES) == set(get_args(Kind))


def test_disks_are_compared(tmp_path):
    one = json.loads(CliRunner().invoke(main, ["disk", str(tmp_path), "--writes=1", "--json"]).output)
    output = compared(tmp_path, one | {"fdatasync_p50_ms": 2}, one | {"fdatasync_p50_ms": 3}).output
    assert re.search(r"fdatasync p50 ms .* 1\.50", output)
    assert "other is damaged" in compared(tmp_path, one, one | {"fdatasync_p50_ms": "x"}).output


def test_runs_of_kubernetes_are_compared(tmp_path):
    def run(ms):
        pages = {"operations": 1, "latency_ms": summarize_ns([ms * 1_000_000]), "errors": {}}
        return heading("kubernetes", {}, None) | {"load_s": 1, "operations": {"pages": pages}}

    assert re.search(r"pages: p99 ms .* 1\.50", compared(tmp_path, run(2), run(3)).output)


@pytest.mark.parametrize(
    ("is_partial", "said"), [(True, "The results so far are in a and b.\n"), (False, "")]
)
def test_an_interrupted_run_names_its_files(capsys, is_partial, said):
    with shown_afterwards("figures", Path("a"), None, Path("b"), is_partial=is_partial):
        pass
    assert capsys.readouterr() == ("figures\n", said)
