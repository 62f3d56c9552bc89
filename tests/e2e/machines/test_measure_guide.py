"""The guide to measuring, as typed, on the machines of the install guide."""

import re
import subprocess

import pytest

from docs.generators.console import sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import Site
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

GUIDE = sections("guides/measure.md")
(CAUSED,) = GUIDE["Let it fail the leader"]


@pytest.fixture(scope="module")
def site(fleet, images):
    made = Site(fleet, images, images.present(), installer=images.present().installer)
    made.install()
    made["app"].run("install", "-d", "-o", "ubuntu", "/checkout")
    return made


def check_that_nothing_is_left(site):
    keys = "clientctl get app/ --prefix --keys-only"
    block_until(lambda: site["app"].shell(keys).split() == ["app/greeting"])
    site.check_that_all_is_well()


def test_the_whole_report(site):
    (step,) = GUIDE["The whole report"]
    done = subprocess.run(site["app"].typing(step.command, as_user=True), capture_output=True, text=True)
    print(done.stderr, done.stdout)
    assert (done.returncode, step.accepts(done.stdout)) == (0, True)
    assert "Loading https://10.0.1.10:5379 with TLS, under app/bench-" in done.stderr
    check_that_nothing_is_left(site)


def test_a_person_fails_the_leader(site):
    (step,) = GUIDE["Fail the leader yourself"]
    argv = site["app"].typing(step.command, as_user=True)
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as bench:
        line = next(line for line in bench.stderr if line.startswith("The leader is"))
        name, command = re.search(r"is (\w+),.*on that machine: (.+)\)", line).groups()
        site[name].shell(command, as_user=True)
        output = bench.stdout.read()
    print(output)
    assert (bench.returncode, step.accepts(output)) == (0, True)
    check_that_nothing_is_left(site)


def test_bench_fails_the_leader(site):
    output = site.follow([CAUSED])
    print(output)
    assert re.search(r"^ +kill +stop +freeze$", output, re.MULTILINE)
    check_that_nothing_is_left(site)


def test_a_report_from_the_laptop_asks_once(site):
    line = "raftd-bench measure --dir certs --fault stop --trials 2 --seconds 0.5 --p99 1s --html report.html"
    line += " --min-rate 20"
    status, shown = site.in_terminal(line, {"Continue?": "y\n"})
    assert (status, shown.count("Continue?"), shown.count(": stop")) == (0, 1, 2), shown
    page = site.laptop.shell("cat report.html")
    assert ("The leader was stopped" in page, "p99 bound: 1000 ms" in page) == (True, True)
    assert "--min-rate passed, with 20 puts/s" in page


def test_an_interrupted_report_from_the_laptop_is_saved_and_shown_once(site):
    line = "echo $$ >pid; exec raftd-bench measure --dir certs --seconds 1 --html partial.html 2>&1"
    with subprocess.Popen(site.laptop.typing(line), stdout=subprocess.PIPE, text=True) as bench:
        next(line for line in bench.stdout if line.startswith("get, 100"))
        site.laptop.shell("kill $(cat pid)")
        assert bench.stdout.read().count("Write latency") == 1
    assert "The results are partial" in site.laptop.shell("cat partial.html")
    check_that_nothing_is_left(site)


@pytest.mark.parametrize("ending", ["INT", "KILL"])
def test_a_stopped_leader_comes_back_when_bench_is_interrupted(site, ending):
    def stopped():
        return [name for name in NODES if site[name].shown(f"raftd@{name}", "ActiveState") == "inactive"]

    # At this rate, a trial takes ten seconds after the fault.
    line = (
        "echo $$ >pid; exec env --default-signal raftd-bench failover --dir certs --fault stop --rate 2 --yes"
    )
    with subprocess.Popen(site.laptop.typing(line), stderr=subprocess.DEVNULL):
        block_until(stopped)
        site.laptop.shell(f"kill -{ending} $(cat pid)")
    check_that_nothing_is_left(site)


def test_a_cluster_that_cannot_spare_a_member_is_not_harmed(site):
    site["n3"].shell("systemctl stop raftd@n3")
    before = [site[name].shown(f"raftd@{name}", "InvocationID") for name in NODES]
    assert "cannot spare a member" in site.laptop.attempt(CAUSED.command).stderr
    assert [site[name].shown(f"raftd@{name}", "InvocationID") for name in NODES] == before
