"""On the README's machines, the users and the monitoring follow from cluster.toml."""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.images import ROOT
from tests.e2e.machines.site import FIVE, INSTALL, OPEN_PORTS, SERVERS, Site
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

MAKE, SETUP, DELIVER, *_ = INSTALL["Five machines"]
PROMETHEUS = ROOT / "deploy/prometheus"
CENTRAL = "10.0.1.20:9090"
TARGETS = {
    *("raftd n1", "raftd n2", "raftd n3", "raftd-nginx p1", "raftd-backup p1"),
    *("proxyd p1/proxyd@5401", "proxyd p1/proxyd@5402"),
}


@pytest.fixture(scope="module")
def site(fleet, images):
    made = Site(fleet, images)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.follow([MAKE])
    made.laptop.shell(f"{SETUP.command} --nginx --lifetime 7d")
    made.follow([DELIVER])
    return made


def test_a_reinstallation_restarts_what_its_plan_names(site):
    units = {"n1": "raftd@n1", "p1": "proxyd@5401"}
    before = {name: site[name].shown(unit, "InvocationID") for name, unit in units.items()}
    for name in units:
        site[name].shell("rm /opt/raftd/venv/bin/python")
    said = site.laptop.shell("clientctl deliver")
    assert "reloaded raftd-nginx" in said
    assert [
        name for name, unit in units.items() if site[name].shown(unit, "InvocationID") == before[name]
    ] == []
    site.check_that_all_is_well()


def test_a_new_cluster_has_users(site):
    site["app"].shell("clientctl put app/key value")
    assert "permission denied" in site["app"].attempt("clientctl put other/key value").stderr


def test_the_renewal_keeps_the_lifetime(site):
    assert (
        site["n1"].attempt(f"openssl x509 -in /etc/raftd/tls/server.crt -checkend {8 * 86400}").returncode
        == 1
    )


def test_users_come_and_go_with_the_description(site):
    site["n1"].shell("clientctl user revoke-role app app")
    said = site.laptop.shell("clientctl setup --client batch && clientctl deliver 2>&1")
    assert "create the user batch for the keys under batch/" in said
    for file in site.laptop.path("/checkout/certs/batch").iterdir():
        site["app"].write(f"/root/batch/{file.name}", file.read_text(), 0o600)
    site["app"].shell("clientctl --config-file /root/batch/clientctl.toml put batch/key value")
    assert "permission denied" in site["app"].attempt("clientctl get app/key").stderr
    site["n1"].shell("clientctl user grant-role app app")
    said = site.laptop.shell("clientctl setup --remove batch && clientctl deliver 2>&1")
    assert "! (cluster): delete the user batch" in said
    assert site["n1"].shell("clientctl user list") == "app\nroot\n"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("--dir certs user list", "app"),
        ("member list --dir certs", "https://10.0.1.13:2380"),
        ("endpoint --dir certs status --cluster", "10.0.1.12:2379"),
        ("top --once --dir certs", "root"),
        ("get app/key --dir certs", "value"),
        ("lock --dir certs name echo held", "held"),
        ("export app/ --dir certs", '"app/key"'),
        ("defrag --dir certs --endpoints https://10.0.1.12:2379", "10.0.1.12"),
        ("--dir certs doctor", "All is well"),
    ],
)
def test_the_laptop_administers(site, line, text):
    assert text in site.laptop.shell(f"CLIENTCTL_ENDPOINTS=127.0.0.1:1 CLIENTCTL_USER=x:y clientctl {line}")


def test_only_the_flag_turns_to_the_cluster(site):
    done = site.laptop.attempt("CLIENTCTL_DIR=certs clientctl put key value")
    assert (done.returncode, "--dir certs" in done.stderr) == (3, True), done


@pytest.fixture
def query(site, tmp_path):
    """An agent on each server, and a central Prometheus on app. The files are as shipped, but quicker."""

    def inside(name, *command):
        return site.fleet.argv("ip", "netns", "exec", name, *command)

    def start(name, configuration, *flags):
        (file := tmp_path / f"{name}.yml").write_text(configuration)
        argv = inside(name, "prometheus", f"--config.file={file}", *flags)
        log = stack.enter_context((tmp_path / f"{name}.log").open("wb"))
        stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=tmp_path, stderr=log)).kill)

    def ask(expression, *labels):
        argv = inside("app", "promtool", "query", "instant", "--format=json", f"http://{CENTRAL}", expression)
        found = json.loads(subprocess.run(argv, capture_output=True, check=False).stdout or "[]")
        return {" ".join(it["metric"].get(label, "") for label in labels).strip() for it in found}

    site.set_firewall("app", f"{OPEN_PORTS}ip saddr 10.0.1.0/24 tcp dport 9090 accept\n")
    (tmp_path / "alerts.yml").write_text(
        re.sub(r"for: \w+", "for: 0s", (PROMETHEUS / "alerts.yml").read_text())
    )
    agent = (PROMETHEUS / "agent.yml").read_text().replace("https://prometheus.invalid", f"http://{CENTRAL}")
    with ExitStack() as stack:
        central = "global: {evaluation_interval: 2s}\nrule_files: [alerts.yml]\n"
        flags = (f"--web.listen-address={CENTRAL}", "--web.enable-remote-write-receiver")
        start("app", central, *flags, f"--storage.tsdb.path={tmp_path}/app")
        for name in SERVERS:
            assert site[name].attempt("cat /etc/raftd/prometheus-targets.json", as_user=True).returncode == 0
            (tmp_path / f"{name}.json").write_text(site[name].shell("cat /etc/raftd/prometheus-targets.json"))
            own = agent.replace("/etc/raftd/prometheus-targets.json", f"{name}.json").replace("15s", "2s")
            flags = ("--enable-feature=agent", "--web.listen-address=127.0.0.1:9090")
            start(name, own, *flags, f"--storage.agent.path={tmp_path}/{name}")
        yield ask


@pytest.mark.needs("promtool")
def test_prometheus_is_silent_until_something_is_down(site, query):
    def alerts():
        # These two measure the test's host.
        return query('ALERTS{alertname!~"RaftdLoopLag|RaftdSlowDisk"}', "alertname", "instance")

    block_until(lambda: query("count_over_time((up == 1)[1m:2s]) > 5", "job", "instance") == TARGETS, alerts)
    assert (query("up", "job", "instance"), alerts()) == (TARGETS, set())
    for name, unit, alert in (
        ("n3", "raftd@n3", "RaftdDown n3"),
        ("p1", "raftd-nginx", "RaftdNginxDown p1"),
        ("p1", "raftd-backup", "RaftdBackupOld"),
    ):
        assert alert not in alerts()
        site[name].shell(f"systemctl stop {unit}")
        block_until(lambda alert=alert: alert in alerts(), alerts)
    site.laptop.shell("clientctl deliver")
    block_until(lambda: not alerts(), alerts)
