"""The installed services on a machine with a real systemd: readiness, reload, watchdog, restarts, upgrade,
removal. The tests share the machine and depend on their order."""

import json
import re
from pathlib import Path

import pytest

from raftd.store.files.directory import FENCE_FILE
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.fleet import Machine
from tests.e2e.machines.images import NEXT_VERSION
from tests.e2e.machines.load import Load
from tests.repository.deploy.stack import DEPLOY
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

NAMES = ("n1", "n2", "n3")
INSTALL = "/releases/present/deploy/install.sh"
RELEASES = "/opt/raftd/releases"


def configuration(name: str) -> str:
    port = {"n1": 1, "n2": 2, "n3": 3}
    members = ",".join(f"{it}=http://127.0.0.1:{port[it]}2380" for it in NAMES)
    return f"""
listen-client-urls = "http://127.0.0.1:{port[name]}2379"
listen-peer-urls = "http://127.0.0.1:{port[name]}2380"
listen-metrics-urls = "http://127.0.0.1:{port[name]}2381"
initial-cluster = "{members}"
"""


def example_with_certificates() -> str:
    """The shipped example, edited as its comments say, for a new cluster of one node."""
    text = (DEPLOY / "examples" / "node.toml").read_text()
    text = re.sub(r"^#(?=[a-z-]+-file = )", "", text, flags=re.MULTILINE)
    # Above the ephemeral ports, which the connections of the other nodes may hold.
    return re.sub(r"http://127.0.0.1:(2379|2380)", r"https://127.0.0.1:6\1", text).replace("n1=", "t1=")


@pytest.fixture(scope="module")
def machine(fleet, images) -> Machine:
    release = images.present()
    made = fleet.create("host", "10.0.1.1", release, images.next())
    made.boot()
    made.shell(release.installer)
    for name in NAMES:
        made.write(f"/etc/raftd/{name}.toml", configuration(name))
    made.write("/etc/raftd/proxyd.toml", 'endpoints = "127.0.0.1:12379"\nlisten-addr = "127.0.0.1:5379"\n')
    made.write("/etc/raftd/clientctl.toml", 'endpoints = "127.0.0.1:5379"\n')
    return made


def journal(machine: Machine, *matches: str) -> list[dict[str, str]]:
    machine.run("journalctl", "--sync")
    lines = machine.run("journalctl", "--no-pager", "--output=json", *matches).splitlines()
    return [json.loads(line) for line in lines]


def release_of(machine: Machine, unit: str) -> str:
    """The release that the service's process runs."""
    command_line = machine.run("cat", f"/proc/{machine.shown(unit, 'MainPID')}/cmdline")
    return command_line.removeprefix(f"{RELEASES}/").split("/")[0]


def until_led(machine: Machine) -> None:
    """Wait until all nodes run and know a leader. The status text of a dead node is still its last one."""
    units = [f"raftd@{name}.service" for name in NAMES]
    block_until(
        lambda: all(
            machine.shown(unit, "SubState") == "running" and ", leader n" in machine.shown(unit, "StatusText")
            for unit in units
        )
    )


def test_the_units_are_sound_and_sandboxed(machine: Machine) -> None:
    units = ("raftd@n1.service", "proxyd.service", "proxyd@a.service")
    assert machine.run("systemd-analyze", "verify", "--man=no", *units) == ""
    machine.run("systemd-analyze", "security", "--no-pager", "--threshold=20", *units)


def test_a_node_is_ready_before_its_peers_start(machine: Machine) -> None:
    """`systemctl start` of a cluster's first node returns before the others are started."""
    machine.run("systemctl", "start", "raftd@n1")
    assert machine.shown("raftd@n1", "ActiveState") == "active"
    assert machine.shown("raftd@n1", "StatusText").startswith("forming the cluster: waiting for ")
    machine.run("systemctl", "start", "raftd@n2", "raftd@n3", "proxyd")
    until_led(machine)
    machine.run("clientctl", "--endpoints=127.0.0.1:5379", "put", "k", "v")
    status = machine.run("systemctl", "status", "--no-pager", "raftd@n1", "raftd@n2", "raftd@n3")
    assert "leader, term " in status
    modes = machine.run(
        "stat", "--format=%a %U", *(f"/var/lib/raftd/{name}" for name in NAMES), "/run/raftd/n1"
    )
    assert modes == "700 raftd\n" * 4


def test_logs_can_be_filtered_by_field(machine: Machine) -> None:
    block_until(lambda: bool(journal(machine, "RAFTD_EVENT=role changed", "RAFTD_ROLE=leader")))
    entries = journal(machine, "RAFTD_EVENT=role changed", "RAFTD_ROLE=leader")
    for entry in entries:
        event = json.loads(entry["MESSAGE"])
        assert (event["event"], event["role"]) == ("role changed", "leader")
        assert entry["_SYSTEMD_UNIT"] in {f"raftd@{name}.service" for name in NAMES}
        assert (entry["PRIORITY"], entry["RAFTD_TERM"]) == ("6", str(event["term"]))


def reload(machine: Machine, unit: str, event: str, count: int = 1) -> list[dict[str, str]]:
    """Reload and wait for `count` events of this name, which `systemctl reload` itself does not."""
    machine.run("systemctl", "reload", unit)
    matches = (f"RAFTD_EVENT={event}", f"_SYSTEMD_UNIT={unit}.service")
    block_until(lambda: len(journal(machine, *matches)) >= count)
    return journal(machine, *matches)


def test_reload_changes_the_log_level_and_no_process(machine: Machine) -> None:
    pid = machine.shown("raftd@n1", "MainPID")
    machine.write("/etc/raftd/n1.toml", (configuration("n1") + 'log-level = "debug"\n'))
    (entry,) = reload(machine, "raftd@n1", "reloaded")
    assert entry["RAFTD_LOG_LEVEL"] == "debug"
    assert machine.shown("raftd@n1", "MainPID") == pid


def test_renewed_certificates(machine: Machine) -> None:
    """If only root can read the keys, the service uses systemd's copies and needs a restart for new ones,
    which the log says. If the service can read them, a reload is enough."""
    certs = ("clientctl", "certs")
    machine.run(*certs, "init", "--dir=/root/certs", "--node=t1=127.0.0.1", "--client=operator")
    machine.run("sh", "-c", "cp /root/certs/t1/* /etc/raftd/tls")
    machine.write("/etc/raftd/t1.toml", example_with_certificates())
    machine.run("systemctl", "start", "raftd@t1")
    folder = "/root/certs/operator"
    files = {"CACERT": "server-ca.crt", "CERT": "client.crt", "KEY": "client.key"}
    environ = [f"CLIENTCTL_{name}={folder}/{file}" for name, file in files.items()]
    operator = ("env", "CLIENTCTL_ENDPOINTS=https://127.0.0.1:62379", *environ)
    assert machine.run(*operator, "clientctl", "put", "k", "v") == "OK\n"

    def renew() -> None:
        machine.run(*certs, "renew", "--dir=/root/certs", "--all")
        machine.run("sh", "-c", "cp /root/certs/t1/* /etc/raftd/tls")

    renew()
    refused = reload(machine, "raftd@t1", "certificates not reloaded: the old ones stay in use")
    assert "restart the service: systemd only passes keys to it at startup" in refused[-1]["RAFTD_REASON"]
    machine.run(*operator, "/opt/raftd/venv/share/raftd/rolling-restart.sh", "raftd@t1")
    pid = machine.shown("raftd@t1", "MainPID")

    machine.run("sh", "-c", "cd /etc/raftd/tls && chgrp raftd *.key && chmod 640 *.key")
    renew()
    entries = reload(machine, "raftd@t1", "certificates reloaded", count=2)
    certificates = {entry["RAFTD_CERTIFICATE"] for entry in entries}
    assert certificates == {"/etc/raftd/tls/server.crt", "/etc/raftd/tls/peer.crt"}
    assert machine.run(*operator, "clientctl", "get", "k") == "k\nv\n"
    assert machine.shown("raftd@t1", "MainPID") == pid
    machine.run("systemctl", "stop", "raftd@t1")
    machine.run("rm", "--recursive", "/etc/raftd/t1.toml", "/var/lib/raftd/t1")


def test_a_node_that_was_killed_comes_back_and_one_whose_disk_failed_does_not(machine: Machine) -> None:
    machine.run("systemctl", "kill", "--kill-who=main", "--signal=SIGKILL", "raftd@n3")
    block_until(lambda: machine.shown("raftd@n3", "NRestarts") == "1")
    until_led(machine)
    # The service sees the kernel's boot ID in its own /proc, not the one that nspawn mounts over it.
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    machine.write(f"/var/lib/raftd/n3/{FENCE_FILE}", f"{boot_id}\nthe disk failed\n", 0o600)
    machine.run("chown", "raftd:raftd", f"/var/lib/raftd/n3/{FENCE_FILE}")
    machine.run("systemctl", "kill", "--signal=SIGKILL", "raftd@n3")
    block_until(lambda: machine.shown("raftd@n3", "ActiveState") == "failed")
    assert machine.shown("raftd@n3", "ExecMainStatus") == "4"
    assert machine.shown("raftd@n3", "SubState") == "failed"
    machine.run("rm", f"/var/lib/raftd/n3/{FENCE_FILE}")
    machine.run("systemctl", "reset-failed", "raftd@n3")
    machine.run("systemctl", "start", "raftd@n3")
    until_led(machine)


def test_the_watchdog_kills_a_node_that_hangs(machine: Machine) -> None:
    drop_in = "/run/systemd/system/raftd@n2.service.d/watchdog.conf"
    machine.write(drop_in, "[Service]\nWatchdogSec=4s\nRestartSec=0\n")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "restart", "raftd@n2")
    block_until(lambda: machine.shown("raftd@n2", "WatchdogTimestampMonotonic") not in ("", "0"))
    machine.run("systemctl", "kill", "--kill-whom=main", "--signal=SIGSTOP", "raftd@n2")
    block_until(lambda: machine.shown("raftd@n2", "NRestarts") == "1")
    # The journal has the stack of every thread.
    block_until(
        lambda: "Fatal Python error: Aborted" in machine.run("journalctl", "--unit=raftd@n2", "--output=cat")
    )
    machine.run("rm", drop_in)
    machine.run("systemctl", "daemon-reload")
    until_led(machine)


def test_an_upgrade_and_a_rolling_restart_lose_no_request(machine: Machine, images, tmp_path) -> None:
    until_led(machine)
    before = release_of(machine, "raftd@n1")
    state = ("sh", "-c", f"readlink /opt/raftd/venv; ls {RELEASES}")
    installed = machine.run(*state)
    machine.shell(images.present().installer)
    assert machine.run(*state) == installed, "installing the same release again changes nothing"
    machine.shell(images.next().installer)
    assert machine.run("clientctl", "--version") == f"clientctl {NEXT_VERSION}\n"
    units = [f"raftd@{name}" for name in NAMES] + ["proxyd"]
    assert {release_of(machine, unit) for unit in units} == {before}, "what runs goes on"

    machine.environment["CLIENTCTL_CONFIG_FILE"] = "/etc/raftd/clientctl.toml"
    load = Load(machine, tmp_path, "load/")
    load.start()
    try:
        said = machine.run("/opt/raftd/venv/share/raftd/rolling-restart.sh")
        load.check()
    finally:
        load.stop()
    assert [line.split()[-1] for line in said.splitlines() if "restarting" in line] == [
        *("raftd@n3.service", "raftd@n2.service", "raftd@n1.service", "proxyd.service")
    ]
    now = {release_of(machine, unit) for unit in units}
    assert len(now) == 1
    assert now.pop().startswith(f"{NEXT_VERSION}-")
    assert len(machine.run("ls", RELEASES).split()) == 2, "the last one is kept"


def test_stopping_hands_leadership_over(machine: Machine) -> None:
    until_led(machine)
    leader = next(it for it in NAMES if machine.shown(f"raftd@{it}", "StatusText").startswith("leader,"))
    machine.run("systemctl", "stop", f"raftd@{leader}")
    assert machine.shown(f"raftd@{leader}", "Result") == "success"
    (entry,) = journal(machine, "RAFTD_EVENT=stopping", "RAFTD_ROLE=leader")[-1:]
    after = journal(machine, "RAFTD_EVENT=stopped", f"_SYSTEMD_UNIT=raftd@{leader}.service")[-1]
    others = journal(machine, "RAFTD_EVENT=role changed", "RAFTD_ROLE=leader")[-1]
    assert others["_SYSTEMD_UNIT"] != f"raftd@{leader}.service"
    # Compares the events' own timestamps: the journal may order events of different processes differently.
    began, led, ended = (json.loads(it["MESSAGE"])["timestamp"] for it in (entry, others, after))
    assert began < led < ended


def test_the_renewal_may_write_to_the_directory_of_a_drop_in(machine: Machine, images) -> None:
    machine.run("clientctl", "certs", "init", "--dir=/root/our certs", "--admin=alice", "--days=1")
    before = machine.run("cat", "/root/our certs/alice/client.crt")
    drop_in = '[Service]\nEnvironment="CERTS=/root/our certs"\n'
    machine.write("/etc/systemd/system/raftd-renewal.service.d/override.conf", drop_in)
    machine.run("systemctl", "daemon-reload")
    assert machine.attempt("systemctl start raftd-renewal").returncode != 0, "the sandbox is read-only"
    machine.shell(images.next().installer)
    machine.run("systemctl", "start", "raftd-renewal")
    assert machine.run("cat", "/root/our certs/alice/client.crt") != before
    machine.run("rm", "--recursive", "/etc/systemd/system/raftd-renewal.service.d")


def test_removal_leaves_data_and_purging_does_not(machine: Machine) -> None:
    machine.run(INSTALL, "--uninstall")
    assert (
        machine.run(
            "sh", "-c", "ls /opt; ls /etc/systemd/system/*raftd* /usr/local/bin/raftd 2>&1; true"
        ).count("No such file")
        == 2
    )
    assert "data.mdb" in machine.run("ls", "/var/lib/raftd/n1")
    assert "n1.toml" in machine.run("ls", "/etc/raftd")
    assert machine.run("systemctl", "list-units", "--plain", "--no-legend", "raftd@*", "proxyd*") == ""
    machine.run(INSTALL, "--uninstall", "--purge")
    machine.run("sh", "-c", "! ls /var/lib/raftd && ! ls /etc/raftd && ! id raftd")
