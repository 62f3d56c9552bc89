"""What the page of `measure` and a comparison say, given the figures."""

import json
import re
from pathlib import Path
from typing import get_args

import pytest
from click.testing import CliRunner

from bench.commands.report import _ROWS
from bench.live.conditions import Reading, described, machines, resources_in
from bench.main import main
from bench.model.cluster import Cluster
from bench.model.common import Kind
from bench.results.compare_tables import PEER
from bench.results.document import heading, shown_afterwards
from bench.results.measure_page import page
from bench.results.measure_summary import caveats, key_figures, summary
from bench.results.regressions import _FIGURES, failures
from bench.results.sustainable import unexpected_errors
from bench.statistics import summarize_ns
from bench.trials.outages import failover_figures
from bench.trials.trial import Trial
from clientctl.tools.members.survey import Survey
from raftd.shared.pb.table_pb2 import ServerReport, ServerResources


def step(clients, ops_per_s, rate=None):
    return {"operation": "put", "clients": clients, "rate": rate, "errors": {}} | {
        "ops_per_s": ops_per_s,
        "operations": ops_per_s,
        "latency_ms": summarize_ns([clients * 4_000_000] if ops_per_s else []),
        "generator": {"limited": False, "space_limit_reached": False},
    }


def attempt(rate, p99_ms, *, is_confirmation=False, **changes):
    figures = {"latency_ms": summarize_ns([p99_ms * 1_000_000]), "duration_s": 12 if is_confirmation else 2}
    verdict = {"is_confirmation": is_confirmation, "passed": p99_ms <= 50}
    return step(64, rate, rate) | figures | verdict | changes


def search(rate, *attempts):
    """Return the search for a rate of puts, by default one that has pinned it down."""
    attempts = attempts or (attempt(1.05 * rate, 90), attempt(rate, 40, is_confirmation=True))
    return {"put": {"rate": rate, "is_finished": True, "is_short_of_space": False, "attempts": attempts}}


def report(rates=(200, 5000, 4800), **changes):
    flags = {"endpoints": ["a:1"], "seconds": 1, "value_size": 1, "tls": False, "user": "", "protocol": ""}
    flags |= {"p99_ms": 50, "local": False}
    trial = Trial(1, "<n1>", elected=60, unavailable=80, acknowledged_at=[-500, -5, 0, 80, 85, 400])
    return {
        **heading("measure", flags, None),
        "runs": [step(1, 100, rate=100), *map(step, (1, 8, 64), rates, strict=False)],
        "faults": {"kill": failover_figures([trial])},
        "cluster": described(Survey()),
        "sustainable": search(3000),
        "machines": [],
        "interrupted": False,
        "problems": [],
        **changes,
    }


def test_it_begins_with_three_figures():
    top = page(report()).partition("<section")[0]
    assert re.findall("</dt><dd>(.+?)<", top) == ["4 ms", "3,000 puts/s", "80 ms"]
    assert "Puts peaked at 5,000 per second, with 8 clients and a p99 of 32 ms." in top
    assert key_figures(report(faults={}))[2].value == "not measured"


def test_good_news_is_no_warning():
    shown = page(report(machines=[{"programs": ["n1"], "other_cpu_share": 0.05}]))
    assert ("<aside" in shown, "No acknowledged write was lost" in shown) == (False, True)
    assert "No acknowledged write was lost" not in page(report(problems=["k is lost"]))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"rates": (200, 5000, 6000)}, "puts was still rising"),
        (
            {"machines": [{"programs": ["n1", "n2"], "other_cpu_share": 0.5}]},
            "50% on the machine of n1 and n2",
        ),
        ({"problems": ["k is lost"]}, "k is lost"),
        (
            {"sustainable": search(None, attempt(10, 70))},
            "Even at the lowest rate, 10 puts per second, the p99 of 70",
        ),
        ({"sustainable": search(None, attempt(900, 9), attempt(400, 70))}, "too noisy to confirm"),
        ({"sustainable": search(700, attempt(900, 9), attempt(700, 9, is_confirmation=True))}, "noisy"),
        ({"sustainable": search(700, attempt(700, 9))}, "may have missed a flush"),
        (
            {"sustainable": search(700, attempt(730, 99, generator={"limited": True}), attempt(700, 9))},
            "the load generator was the limit",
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
    cluster = described(Survey(proxies={address: ServerReport(name=it) for address, it in names.items()}))
    assert [it["name"] for it in cluster["servers"]] == ["p1", "proxy b:1", "proxy c:1"]


def test_recovering_from_a_dip_is_no_rise():
    assert caveats(report((5000, 3000, 5100))) == []


@pytest.mark.parametrize(("rates", "points"), [((0, 0, 0), 0), ((1,), 1), ((9, 0, 900_000), 2)])
def test_each_step_with_an_answer_is_drawn_inside_the_chart(rates, points):
    found = re.findall('<circle cx="(.+?)%" cy="(.+?)%"', page(report(rates)))
    assert len(found) == 2 * points
    assert all(0 <= float(percent) <= 100 for point in found for percent in point)


def test_the_chart_marks_the_bound_and_the_sustainable_rate():
    shown = page(report((1500, 3000), sustainable=search(3000), flags=report()["flags"] | {"p99_ms": 32}))
    x, y = re.findall('<circle cx="([^"]+)" cy="([^"]+)"[^>]+"tail"', shown)[-1]  # 3,000 a second, 32 ms
    assert re.search(f'y1="{y}"[^>]+"bound"', shown)
    assert re.search(f'x1="{x}"[^>]+"marker"', shown)


def test_the_summary_fits_a_terminal():
    busy = [{"programs": [f"node number {it}" for it in range(9)], "other_cpu_share": 0.5}]
    assert max(map(len, summary(report(machines=busy)).splitlines())) <= 120


@pytest.mark.parametrize(
    ("rate", "error", "is_expected"),
    [
        (800, "RESOURCE_EXHAUSTED: too many", True),
        (600, "RESOURCE_EXHAUSTED: too many", False),
        (800, "UNAVAILABLE: gone", False),
    ],
)
def test_only_refusals_above_the_sustainable_rate_are_expected(rate, error, is_expected):
    attempts = attempt(rate, 9, errors={error: 1}, passed=False), attempt(700, 9)
    assert bool(unexpected_errors(report(sustainable=search(700, *attempts)))) != is_expected


def test_the_time_line_marks_the_fault_and_the_election_between_the_writes():
    shown = page(report(sustainable={}))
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
    cluster = described(Survey(proxies={"p:1": ServerReport(resources=resources)}))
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


def test_nor_do_nginx_and_the_proxyd_that_has_not_answered():
    def reading(seconds, answering, other):
        times = {"machine_busy_s": 3 * seconds, "machine_total_s": 4 * seconds, "process_cpu_s": seconds}
        resources = ServerResources(machine="m", nginx_cpu_s=seconds, **times)
        siblings = [ServerReport(listen_address=other, resources=resources)]
        found = Survey(
            proxies={
                "p": ServerReport(name="p1", listen_address=answering, resources=resources, siblings=siblings)
            }
        )
        return Reading(found, resources_in(found))

    before, after = reading(10, "a", "b"), reading(20, "b", "a")
    programs = ["p1 #1", "p1 #2", "NGINX at p1"]
    assert machines(before, after) == [{"programs": programs, "other_cpu_share": 0}]
    assert "through NGINX" in page(report(cluster=described(before.survey) | {"members": ["n1"]}))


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
    output = compared(tmp_path, report(), report((1, 2, 6000), problems=["k is lost"]), encoding).output
    for words in "one: 4 ms (median", "other: 3,000 puts/s", "still rising", "other: k is lost":
        assert words in output


@pytest.mark.parametrize("field", ["kind", "runs", "faults", "host", "flags", "versions"])
def test_a_damaged_file_gets_one_line(tmp_path, field):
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
        cluster = described(Survey()) | {"sync_p99_ms": ms, "round_trip_ms": ms}
        return report(disk={"directory": "/tmp", "fdatasync_p50_ms": ms}, cluster=cluster)

    assert "Same flags" in compared(tmp_path, run(one_ms), run(other_ms)).output


def judged(folder, one, other):
    result = compared(folder, one, other, flags=["--fail-above", "20%"])
    return result.exit_code, " ".join(result.stderr.split())


def light_load(p50_ms, **changes):
    return [step(1, 100, rate=100) | {"latency_ms": summarize_ns([int(p50_ms * 1e6)])} | changes]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        (
            {"sustainable": search(2300)},
            "sustainable rate of puts went from 3,000 to 2,300 per second (-23.3%)",
        ),
        ({"sustainable": search(None, attempt(10, 70))}, "sustainable rate of puts went from 3,000 to 0"),
        ({"runs": light_load(5)}, "write latency went from 4 to 5 ms (+25.0%)"),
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
        {"sustainable": search(2400)},
        {"sustainable": search(9000)},
        {"runs": light_load(1)},
        {"rates": (1, 2)},
    ],
)
def test_a_small_loss_a_gain_and_a_lower_peak_are_no_regression(tmp_path, changes):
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


@pytest.mark.parametrize("text", ["-5%", "nan", "a fifth", ""])
def test_a_tolerance_must_be_a_percentage(tmp_path, text):
    assert (
        "is not a percentage" in compared(tmp_path, report(), report(), flags=[f"--fail-above={text}"]).stderr
    )


def test_a_report_of_0_4_0_is_judged_by_its_peak(tmp_path):
    old = report()
    del old["sustainable"], old["flags"]["p99_ms"], old["flags"]["local"]
    assert judged(tmp_path, old, report()) == (0, "")
    assert "peak rate of puts went from 5,000 to 900" in judged(tmp_path, old, report((200, 900)))[1]
    assert "not measured" in page(old)


def test_a_report_from_before_0_1_0_is_still_read(tmp_path):
    old = report()
    del old["sustainable"], old["machines"], old["cluster"]["nginx"], old["cluster"]["servers"]
    assert judged(tmp_path, old, report()) == (0, "")


def test_what_a_run_chooses_at_random_is_no_difference(tmp_path):
    def run(port, prefix):
        flags = {
            "local": True,
            "endpoints": [f"h:{port}"],
            "prefix": f"{prefix}bench-{port:012}/",
            "token": port,
        }
        cluster = described(Survey(proxies={f"h:{port}": ServerReport()}))
        return report(flags=report()["flags"] | flags, cluster=cluster)

    assert "Same flags" in compared(tmp_path, run(1, "a/"), run(2, "a/")).output
    assert "prefix: a/ | b/" in compared(tmp_path, run(1, "a/"), run(2, "b/")).output


def test_every_kind_of_result_can_be_compared():
    assert set(_ROWS) == set(_FIGURES) == set(get_args(Kind))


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
