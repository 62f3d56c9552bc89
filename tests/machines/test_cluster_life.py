"""The life of a cluster on machines with a real systemd and SSH, by the commands of the manual as printed.

The five machines of the install guide begin with an earlier release from its install.sh, and move to the
package at the upgrade; `admin` and later ones begin with the package. A client writes from the end of the
guide to the restore.
"""

import json
import os
import re
import time
import tomllib
from pathlib import Path

import pytest

from tests.machines import WITH_PACKAGE
from tests.machines.fleet import each
from tests.machines.load import Load, restored_revision
from tests.machines.manual import follow
from tests.manual.console import Step, sections
from tests.support.waiting import block_until

pytestmark = [*WITH_PACKAGE, pytest.mark.on_demand]

FIRST = {"n1": 11, "n2": 12, "n3": 13, "p1": 10, "app": 20}
LATER = {"n4": 14, "n5": 15, "p2": 9}
"""The last byte of each address in the guides."""
CERTS = "/etc/raftd/certs"
SETUP, DELIVER = (f"clientctl {verb} --dir {CERTS}" for verb in ("setup", "deliver"))
INSTALL, SECURITY = sections("guides/install.md"), sections("guides/security.md")
RUNBOOK = sections("runbook.md")
OWN_SETTING = 'log-level = "info"  # by hand\n'
DAY_S = 24 * 3600


class Site:
    def __init__(self, fleet, images, directory):
        self.fleet, self.machines = fleet, fleet.machines
        self.packaged, self.earlier = images.packaged(), images.earlier()
        self.admin = self._create("admin", 5)
        self.admin.boot()
        self.admin.create_ssh_key()
        self.admin.write("/root/probe.py", Path(__file__).with_name("probe.py").read_text())
        self.add(FIRST, self.earlier)
        self.load = Load(self.machines["app"], directory, "app/load/")
        self.nodes, self.proxies = ["n1", "n2", "n3"], ["p1"]
        self.revoked_clients, self.revoked_peers = [], []

    def add(self, addresses, *releases):
        made = [self._create(name, last, *releases) for name, last in addresses.items()]
        for machine in made:
            machine.authorize(self.admin)
        each(lambda it: it.boot(), made)

    def _create(self, name, last, *releases):
        return self.fleet.create(name, f"10.0.1.{last}", self.packaged, *releases)

    @property
    def names(self):
        return ["admin", *self.nodes, *self.proxies, "app"]

    def follow(self, steps):
        return follow(self.fleet, steps, self.names)

    def unit(self, name):
        return f"raftd@{name}" if name in self.nodes else "proxyd"

    def invocations(self):
        return {
            it: self.machines[it].shown(self.unit(it), "InvocationID") for it in self.nodes + self.proxies
        }

    def settings(self, name, file):
        return tomllib.loads(self.machines[name].path(f"/etc/raftd/{file}.toml").read_text())

    def check_members(self):
        listed = json.loads(self.machines["n1"].shell("clientctl member list -w json"))["members"]
        assert sorted((it["name"], bool(it.get("isLearner"))) for it in listed) == [
            (it, False) for it in self.nodes
        ]
        for name in self.nodes:
            assert re.findall(r"(\w+)=", self.settings(name, name)["initial-cluster"]) == self.nodes
        for name in self.proxies:
            assert self.settings(name, "proxyd")["endpoints"] == ",".join(self.urls(self.nodes, 2379))

    def urls(self, names, port):
        return [f"https://{self.machines[it].address}:{port}" for it in names]

    def check_that_all_is_well(self):
        healthy = f"All is well. {len(self.nodes)} of {len(self.nodes)} voters are healthy…"
        self.follow([Step("admin", "clientctl doctor", healthy)])

    def steal(self, name, folder):
        """Copy a folder with keys from a machine to `admin`, and return the copy's path."""
        copy = f"/root/stolen/{name}-{Path(folder).name}"
        for file in self.machines[name].path(folder).iterdir():
            self.admin.write(f"{copy}/{file.name}", file.read_text(), 0o600)
        return copy

    def refusals(self, clients, peers):
        """Return, for each key at each server's port, whether it is refused as revoked."""
        ports = (
            ("server", "/etcdserverpb.Cluster/MemberList", clients, self.urls(self.proxies, 5379)),
            ("server", "/etcdserverpb.Cluster/MemberList", clients, self.urls(self.nodes, 2379)),
            ("peer", "/raftd.peer.Peer/Identify", peers, self.urls(self.nodes, 2380)),
        )
        statuses = {}
        for kind, method, keys, urls in ports:
            if keys:
                addresses = ",".join(urls).replace("https://", "")
                arguments = (f"{CERTS}/authorities/{kind}-ca.crt", method, ",".join(keys), addresses)
                statuses |= json.loads(
                    self.admin.run("/opt/raftd/venv/bin/python", "/root/probe.py", *arguments)
                )
        assert not [it for it in statuses.values() if it.startswith("UNAVAILABLE")], statuses
        return {call: bool(re.match("UNAUTHENTICATED.*revoked", it)) for call, it in statuses.items()}

    def will_revoke(self, clients, peers=()):
        """Check that these keys are still accepted, and expect them to be refused from now on."""
        assert not any(self.refusals(clients, peers).values())
        self.revoked_clients += clients
        self.revoked_peers += peers

    def will_revoke_node(self, name):
        self.will_revoke(
            [f"{self.steal(name, '/etc/raftd/operator')}/client"],
            [f"{self.steal(name, '/etc/raftd/tls')}/peer"],
        )

    def check_revocations(self):
        def accepted():
            found = self.refusals(self.revoked_clients, self.revoked_peers)
            return [call for call, is_refused in found.items() if not is_refused]

        block_until(lambda: not accepted(), accepted)


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images, tmp_path_factory.mktemp("site"))
    yield made
    made.machines["app"].cut_power()
    made.load.stop()


def test_the_install_guide(site):
    steps = INSTALL["Five machines"]
    follow(site.fleet, [it for it in steps if it.machine == "all"], ["admin"])
    each(lambda name: site.machines[name].shell(site.earlier.installer), FIRST)
    site.follow([it for it in steps if it.machine != "all"])
    site.load.start()


def test_another_delivery_changes_nothing(site):
    before = site.invocations()
    site.machines["n1"].shell(f"printf '{OWN_SETTING}' >>/etc/raftd/n1.toml")
    assert site.admin.shell(f"{SETUP} >/dev/null && {DELIVER}") == "".join(
        f"{it}: up to date\n" for it in FIRST
    )
    assert site.invocations() == before


def test_two_nodes_and_a_proxy_are_added(site):
    before = site.invocations()
    site.add(LATER)
    *steps, doctor = INSTALL["Add machines"]
    site.follow(steps)
    site.nodes += ["n4", "n5"]
    site.proxies += ["p2"]
    site.check_members()
    assert site.settings("app", "clientctl")["endpoints"] == ",".join(site.urls(site.proxies, 5379))
    assert OWN_SETTING in site.machines["n1"].shell("cat /etc/raftd/n1.toml")
    assert site.invocations()["p1"] == before["p1"], "a proxy follows the members without a restart"
    # The guide's cluster has one release.
    said = site.admin.attempt(doctor.command).stdout
    assert doctor.accepts(said)
    assert "runs different releases" in said
    assert "--initial-cluster" not in said
    site.load.check()


def test_a_browser_gets_in(site):
    password = site.follow(SECURITY["People and browsers"]).split()[-1]
    curl = f"curl --silent --show-error --fail --cacert {CERTS}/alice/server-ca.crt"
    for url in site.urls(site.proxies, 5379):
        page = site.admin.shell(f"{curl} --cert-type P12 --cert /root/alice.p12:{password} {url}/keys")
        assert page.lower().startswith("<!doctype html>")
        assert site.admin.attempt(f"{curl} {url}/keys").returncode != 0


def test_a_person_and_a_machine_are_revoked(site):
    site.nodes.remove("n5")
    site.will_revoke([f"{site.steal('admin', f'{CERTS}/alice')}/client"])
    site.will_revoke_node("n5")
    site.follow(SECURITY["Revoke and replace"])
    site.check_revocations()
    site.check_members()
    assert site.machines["n5"].shell("find /etc/raftd -name '*.key'") == ""
    assert site.machines["n5"].shown("raftd@n5", "UnitFileState") == "disabled"
    site.load.check()


def test_the_upgrade(site):
    def releases():
        command = "tr '\\0' ' ' </proc/$(systemctl show --value --property=MainPID {})/cmdline"
        lines = (site.machines[it].shell(command.format(site.unit(it))) for it in site.nodes + site.proxies)
        return {re.search(r"/opt/raftd/releases/([^/]+)", line)[1] for line in lines}

    present = site.admin.shell("cat /usr/lib/raftd/release").strip()
    (earlier,) = os.listdir(site.earlier.layer / "opt/raftd/releases")
    assert releases() == {earlier, present}
    site.follow(sections("guides/operate.md")["Upgrade"])
    assert releases() == {present}
    site.check_that_all_is_well()
    site.load.check()


def test_a_machine_that_cannot_be_reached_is_a_failure(site):
    site.admin.shell(f"{SETUP} --admin bob")
    site.will_revoke([f"{site.steal('admin', f'{CERTS}/bob')}/client"])
    site.machines["p2"].shell("systemctl stop ssh")
    done = site.admin.attempt(f"{SETUP} --remove bob && {DELIVER}")
    assert done.returncode == 3
    assert re.findall(r"^(\S+): FAILED: .*Connection refused", done.stdout, re.MULTILINE) == ["p2"]
    assert site.admin.attempt("systemctl start raftd-renewal").returncode != 0
    site.admin.wait_for("journalctl -u raftd-renewal", f"could not deliver {CERTS}/p2")

    def outdated():
        return re.findall(
            r"^(.+): its revocation list", site.admin.attempt("clientctl doctor").stdout, re.MULTILINE
        )

    block_until(lambda: outdated() == [f"proxy {site.urls(['p2'], 5379)[0]}"], outdated)


def test_the_power_of_all_is_cut(site):
    site.load.check()
    for name in site.names:
        site.machines[name].cut_power()
    site.load.stop()
    others = [site.machines[it] for it in site.names]
    each(lambda it: it.halt(), others)
    others.remove(site.admin)
    each(lambda it: it.boot(), others)
    site.load.excuse()
    site.load.start()
    site.load.check()


def test_the_timer_renews(site):
    """`admin` returns after two days, so the renewal is overdue. It also brings p2 the list that it lacks."""

    def certificates():
        found = [
            it for name in site.names[1:] for it in site.machines[name].path("/etc/raftd").glob("*/*.crt")
        ]
        return {path: path.read_text() for path in found if not path.name.endswith("-ca.crt")}

    before, invocations = certificates(), site.invocations()
    assert len(before) == 3 * len(invocations) + 1
    os.utime(
        site.admin.path("/var/lib/systemd/timers/stamp-raftd-renewal.timer"), (time.time() - 2 * DAY_S,) * 2
    )
    site.admin.write("/etc/systemd/system/raftd-renewal.timer.d/now.conf", "[Timer]\nRandomizedDelaySec=0\n")
    site.admin.boot()
    block_until(lambda: site.admin.shown("raftd-renewal", "ExecMainExitTimestampMonotonic") != "0")
    assert site.admin.shown("raftd-renewal", "Result") == "success"
    assert not [path for path, text in certificates().items() if text == before[path]]
    for name in invocations:
        site.machines[name].wait_for(f"journalctl --boot -u {site.unit(name)}", "certificates reloaded")
    assert site.invocations() == invocations
    site.check_revocations()
    site.check_that_all_is_well()
    site.load.check()


def test_a_node_is_retired(site):
    site.nodes.remove("n4")
    site.will_revoke_node("n4")
    before = site.invocations()
    site.follow(INSTALL["Retire machines"])
    assert site.invocations() == before
    site.check_members()
    site.check_revocations()
    site.check_that_all_is_well()
    site.load.check()
    for name in ("n4", "n5"):
        site.machines[name].halt()


def test_a_backup_is_restored(site):
    """Only the writes after the end of the backup are lost."""
    p1 = site.machines["p1"]
    last = site.load.wait_for_the_backup(p1, "/var/lib/raftd-backup")
    p1.shell("systemctl stop raftd-backup && clientctl del app/greeting")
    began_us = time.time() * 1e6
    restored = restored_revision(site.follow(RUNBOOK["Restore a backup"]))
    assert restored >= last
    site.load.wait_for_a_write()
    # The restored cluster's revisions begin at the time in microseconds.
    site.load.excuse(lost=lambda revision: restored < revision < began_us)
    p1.shell("systemctl start raftd-backup")
    site.load.check()
    site.load.stop()
    site.check_revocations()
    site.check_that_all_is_well()
