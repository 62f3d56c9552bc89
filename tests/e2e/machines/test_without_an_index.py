"""Replacing machines, upgrading and rolling back on a laptop that can build nothing: it has neither a cache,
nor PyPI, nor conda-forge. The last release has delivered the cluster from a checkout, and a client writes
throughout. The tests share the machines, and depend on their order."""

import re
import subprocess

import pytest

from docs.generators.console import blocks, sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.fleet import each
from tests.e2e.machines.load import Load
from tests.e2e.machines.site import CONFIRMS, FIVE, HOME, INSTALL, SERVERS, Site
from tests.support.programs import LAST

pytestmark = ON_MACHINES

MAKE, SETUP, *_ = INSTALL["Five machines"]
ALL = (*FIVE, "app2")
DELIVER = "clientctl deliver"
UPGRADE = f"{DELIVER} --upgrade --software {HOME}/raftd.tar.gz"
ROLL_BACK = sections("guides/operate.md")["Roll back"]
UP_TO_DATE = "".join(f"{name}: up to date\n" for name in ALL)
APPLICATION = """
import sys, clientctl.client
print("started", flush=True)
input()
import clientctl.sync, encodings.cp437, multiprocessing.spawn
print(clientctl.sync.__file__, encodings.cp437.__file__, multiprocessing.spawn.get_executable().decode())
"""


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images)
    made.launch(ALL)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.follow([MAKE])
    old = f"export PYTHONPATH={made.check_out_release(LAST)}"
    made.laptop.shell(f"{old}; {SETUP.command} --client app2=10.0.1.21 --ssh app2=203.0.113.21")
    made.laptop.shell(f"{old}; {DELIVER} --pure")
    made.laptop.run("rm", "-r", "/srv/wheels", "/srv/conda")
    made.laptop.shell("rm -r ~/.cache/raftd/*.tar.gz certs/.software")
    made.laptop.path(f"{HOME}/raftd.tar.gz").write_bytes(images.present().archive.read_bytes())
    made.old, made.new = (
        installed(made, "n1"),
        images.present().archive.name.removeprefix("raftd-").rpartition("-")[0],
    )
    made.load = Load(made["app"], tmp_path_factory.mktemp("site"), "app/load/")
    made.load.start()
    yield made
    made["app"].cut_power()
    made.load.stop()


def installed(site, name):
    return site[name].shell("basename $(readlink /opt/raftd/venv)").strip()


def files_of_release(site, name):
    find = "find . ! -type d ! -name delivered-from -printf '%p %m %l\\n' -type f -exec md5sum {} +"
    return site[name].shell(f"cd /opt/raftd/venv; {find} | sort")


def failed(done):
    return re.findall(r"(?m)^(\S+): .*FAILED", done.stdout)


def check_that_all_run(site, release):
    assert {installed(site, name) for name in ALL} == {release}
    site.check_that_all_is_well()
    assert f"Running: {release} on {', '.join(SERVERS)}." in site.laptop.shell("clientctl doctor")
    site.load.check()


def test_two_lost_nodes_get_the_release_of_the_survivor(site):
    """n1 has every acknowledged write, because the last ones need its vote."""
    site["n2"].halt()
    site.load.wait_for_a_write()
    lines = site.laptop.attempt("clientctl doctor").stdout.splitlines()
    (line,) = (line for line in lines if "n2" in line and "Installed:" not in line)
    assert re.match(r"n2: does not answer \(.*\)\. Remedy: switch it on", line)
    site.launch(["n3", "n2"])
    for block in blocks("runbook.md")["`has the cluster's data, but no quorum`"][:3]:
        site.follow(block)
    assert files_of_release(site, "n2") == files_of_release(site, "n3") == files_of_release(site, "n1")
    site.load.wait_for_a_write()
    site.load.excuse()
    check_that_all_run(site, site.old)


def test_without_an_upgrade_there_is_nothing_to_roll_back(site):
    done = site.laptop.attempt(f"{DELIVER} --rollback")
    assert (done.returncode, "nothing to roll back to" in done.stdout) == (3, True), done


def test_an_interrupted_upgrade_is_a_problem_until_it_is_rolled_back(site):
    status, shown = site.in_terminal(UPGRADE, {"restarting n": "\x03"})
    assert status == 130, shown
    problem = (
        f"an upgrade or rollback is unfinished: it is running release {site.old}, but {site.new} is installed"
    )
    assert f"p1: {problem}" in site.laptop.attempt("clientctl doctor").stdout
    assert f"this machine: {problem}" in site["p1"].attempt("clientctl doctor").stdout
    assert f"p1: FAILED: {problem}" in site.laptop.attempt(f"{DELIVER} --dry-run").stdout
    site.follow(ROLL_BACK)
    check_that_all_run(site, site.old)


def test_a_client_machine_that_is_off_catches_up_later(site):
    site["app2"].halt()
    done = site.laptop.attempt(UPGRADE)
    assert (done.returncode, failed(done), " sent " in done.stderr) == (3, ["app2"], False), done
    assert {installed(site, name) for name in FIVE} == {site.new}
    *problems, _ = site.laptop.attempt("clientctl doctor").stdout.splitlines()
    assert [line.partition(" (")[0] for line in problems] == ["app2: does not answer"]
    site["app2"].boot()
    assert "app2: missed an upgrade" in site.laptop.attempt("clientctl doctor").stdout
    assert f"app2: switched to release {site.new}" in site.laptop.shell(DELIVER)
    check_that_all_run(site, site.new)


def test_an_outdated_checkout_needs_confirmation(site):
    done = site.laptop.attempt(f"unset {CONFIRMS}; {DELIVER} --upgrade --software {HOME}/{LAST}")
    assert (done.returncode, installed(site, "n1")) == (3, site.new), done
    assert re.search(rf"(?m)^! n1: switch .*{site.old}, replacing {site.new} \(this ", done.stderr), done


def test_a_rebuilt_directory_replaces_a_machine(site):
    rebuild = " ".join(f"--ssh {name}=203.0.113.{site[name].address.split('.')[-1]}" for name in ALL)
    site.laptop.shell("rm -r certs")
    site.laptop.shell(
        f"clientctl setup --rebuild-from 203.0.113.10 --ssh-user ubuntu --ssh-key ~/cluster.pem {rebuild}"
    )
    site.launch(["n3"])
    assert f"n3: installed release {site.new} from n1" in site.laptop.shell(DELIVER)
    assert site.laptop.shell("find certs -size +1M") == ""
    check_that_all_run(site, site.new)


def test_a_rollback_is_refused_if_the_data_is_too_new_for_it(site):
    module = f"/opt/raftd/releases/{site.old}/lib/python3.15/site-packages/raftd/kv/schema/log_entry.py"
    site["n1"].shell(f"cp -p {module} /root/module && sed -i '/_FORMAT: Final = 10$/d' {module}")
    done = site.laptop.attempt(f"{DELIVER} --rollback")
    site["n1"].shell(f"cp -p /root/module {module}")
    assert (done.returncode, installed(site, "n1")) == (3, site.new), done
    assert f"has format level 10, and release {site.old} can only read up to 9" in done.stdout


def test_a_rollback_sends_the_release_only_to_the_replaced_machine(site):
    argv = site["app2"].argv("/opt/raftd/venv/bin/python", "-c", APPLICATION)
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as application:
        assert application.stdout.readline() == "started\n"
        said = site.follow(ROLL_BACK)
        paths = application.communicate("\n")[0].split()
    assert re.findall(r"(?m)^(\w+): installed release", said) == ["n3"]
    assert [path.split("/")[4] for path in paths] == [site.new] * 3, "a running program keeps its release"
    check_that_all_run(site, site.old)
    assert site.laptop.shell(f"{DELIVER} --rollback") == UP_TO_DATE


def test_a_release_that_does_not_start_gives_way_to_the_last_one(site):
    launcher = f"/opt/raftd/releases/{site.new}/bin/raftd"
    each(
        lambda name: site[name].shell(
            f"echo 'raise SystemExit(2)' >/root/end; sed -i '1r /root/end' {launcher}"
        ),
        SERVERS,
    )
    done = site.laptop.attempt(UPGRADE)
    assert (done.returncode, "failed to start" in done.stdout) == (3, True), done
    check_that_all_run(site, site.old)
    assert site.laptop.shell(f"{DELIVER} --rollback") == UP_TO_DATE


def test_a_teardown_removes_what_an_interrupted_installation_has_left(site):
    site.load.stop()
    site.launch(["app2"])
    site["app2"].shell("mkdir -p /var/cache/raftd-delivery/part /opt/raftd/unpacking/part")
    site.laptop.shell("clientctl teardown --yes")
    assert site["app2"].shell("find /opt /var/cache -name 'raftd*' -type d") == ""
