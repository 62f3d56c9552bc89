"""The life of a cluster on machines with a real systemd and SSH, by the commands of the manual as printed.

The five machines of the install guide begin with the last release. Later ones get this tree, and are large
enough to compile it. A client writes from the end of the guide to the restore.
"""

import json
import os
import re
import time
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from docs.generators.console import sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.fleet import each
from tests.e2e.machines.load import Load, restored_revision
from tests.e2e.machines.site import FIVE, INSTALL, PAUSED_RENEWAL, Site
from tests.support.programs import LAST
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

LATER = ("n4", "n5", "p2")
CERTS = "/checkout/certs"
SETUP, DELIVER = "clientctl setup", "clientctl deliver"
SECURITY, RESTORE = sections("guides/security.md"), sections("guides/restore.md")
MEMBERS = sections("guides/members.md")
(UPGRADE,) = sections("guides/operate.md")["Upgrade"]
OWN_SETTING = 'log-level = "info"  # by hand\n'
DAY_S = 24 * 3600


class Life(Site):
    def __init__(self, fleet, images, directory):
        super().__init__(fleet, images)
        self.last_release = self.check_out_release(LAST)
        self.launch(FIVE)
        self.pause_daily_renewal()
        self.trust_host_keys()
        self.prober = self["n1"]
        """It reaches all ports."""
        self.prober.write("/root/probe.py", Path(__file__).with_name("probe.py").read_text())
        self.load = Load(self["app"], directory, "app/load/")
        self.nodes, self.proxies = ["n1", "n2", "n3"], ["p1"]
        self.revoked_clients, self.revoked_peers = [], []

    @property
    def names(self):
        return [*self.nodes, *self.proxies, "app"]

    def releases(self):
        """Return the names of the releases that the servers run."""
        command = "tr '\\0' ' ' </proc/$(systemctl show --value --property=MainPID {})/cmdline"
        lines = (self[it].shell(command.format(self.unit(it))) for it in self.nodes + self.proxies)
        return {re.search(r"/opt/raftd/releases/([^/]+)", line)[1] for line in lines}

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
        super().check_that_all_is_well(len(self.nodes))

    def steal(self, name, folder):
        """Copy a folder with keys from a machine to the prober, and return the copy's path."""
        copy = f"/root/stolen/{name}-{Path(folder).name}"
        for file in self.machines[name].path(folder).iterdir():
            self.prober.write(f"{copy}/{file.name}", file.read_text(), 0o600)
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
                trusted = "operator/server-ca.crt" if kind == "server" else "tls/peer-ca.crt"
                arguments = (f"/etc/raftd/{trusted}", method, ",".join(keys), addresses)
                statuses |= json.loads(
                    self.prober.run("/opt/raftd/venv/bin/python", "/root/probe.py", *arguments)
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
    made = Life(fleet, images, tmp_path_factory.mktemp("site"))
    yield made
    made.machines["app"].cut_power()
    made.load.stop()


def test_the_install_guide(site):
    make, setup, deliver, *others = INSTALL["Five machines"]
    site.follow(
        [make, setup, replace(deliver, command=f"{deliver.command} --software {site.last_release}"), *others]
    )
    site.load.start()


def test_another_delivery_changes_nothing(site):
    before = site.invocations()
    site.machines["n1"].shell(f"printf '{OWN_SETTING}' >>/etc/raftd/n1.toml")
    assert site.laptop.shell(f"{SETUP} >/dev/null && {DELIVER}") == "".join(
        f"{it}: up to date\n" for it in FIVE
    )
    assert site.invocations() == before


def test_two_nodes_and_a_proxy_are_added(site):
    before = site.invocations()
    site.launch(LATER, small=False)
    site.laptop.shell("echo '# pulled' >>raftd/main.py")
    setup, deliver, doctor = MEMBERS["Add machines"]
    steps = [setup, replace(deliver, command=f"{deliver.command} --software .")]
    assert site.follow(steps).count("installed raftd (compiled)") == len(LATER)
    assert "(compiled)" in site["n4"].shell("raftd --version")
    site.nodes += ["n4", "n5"]
    site.proxies += ["p2"]
    site.check_members()
    assert site.settings("app", "clientctl")["endpoints"] == ",".join(site.urls(site.proxies, 5379))
    assert OWN_SETTING in site.machines["n1"].shell("cat /etc/raftd/n1.toml")
    assert site.invocations()["p1"] == before["p1"], "a proxy follows the members without a restart"
    # The guide's cluster has one release.
    said = site.laptop.attempt(doctor.command).stdout
    assert doctor.accepts(said)
    assert "runs different releases" in said
    assert "--initial-cluster" not in said
    site.load.check()


def test_a_browser_gets_in(site):
    password = site.follow(SECURITY["People and browsers"]).split()[-1]
    site["app"].path("/root/alice.p12").write_bytes(site.laptop.path("/checkout/alice.p12").read_bytes())
    curl = "curl --silent --show-error --fail --cacert /etc/raftd/tls/server-ca.crt"
    for url in site.urls(site.proxies, 5379):
        page = site["app"].shell(f"{curl} --cert-type P12 --cert /root/alice.p12:{password} {url}/keys")
        assert page.lower().startswith("<!doctype html>")
        assert site["app"].attempt(f"{curl} {url}/keys").returncode != 0


def test_a_person_and_a_machine_are_revoked(site):
    site.nodes.remove("n5")
    site.will_revoke([f"{site.steal('laptop', f'{CERTS}/alice')}/client"])
    site.will_revoke_node("n5")
    site.follow(SECURITY["Revoke and replace"])
    site.check_revocations()
    site.check_members()
    assert site.machines["n5"].shell("find /etc/raftd -name '*.key'") == ""
    assert site.machines["n5"].shown("raftd@n5", "UnitFileState") == "disabled"
    site.load.check()


def test_an_upgrade_that_is_interrupted_is_finished_by_the_next(site):
    before = site.releases()
    assert len(before) == 2
    status, shown = site.in_terminal(UPGRADE.command, {"restarting n": "\x03"})
    assert (status, "compiling" in shown) == (130, False), shown
    site.follow([UPGRADE])
    (present,) = site.releases()
    assert present in before
    site.check_that_all_is_well()
    site.load.check()
    invocations = site.invocations()
    site.follow([UPGRADE])
    assert site.invocations() == invocations


def test_a_rollback_and_another_upgrade(site):
    present = site.releases()
    refused = site.laptop.attempt(f"{DELIVER} --software {site.last_release}")
    assert (refused.returncode, "add --upgrade" in refused.stdout) == (3, True), refused
    site.laptop.shell(f"{DELIVER} --rollback")
    assert len(site.releases() - present) == len(site.releases()) == 1
    site.check_that_all_is_well()
    site.follow([UPGRADE])
    assert site.releases() == present
    site.load.check()


def test_a_machine_that_cannot_be_reached_is_a_failure(site):
    site.laptop.shell(f"{SETUP} --admin bob")
    site.will_revoke([f"{site.steal('laptop', f'{CERTS}/bob')}/client"])
    site.machines["p2"].shell("systemctl stop ssh")
    done = site.laptop.attempt(f"{SETUP} --remove bob && {DELIVER}")
    assert done.returncode == 3
    assert re.findall(r"^(\S+): FAILED: ssh: .*Connection refused", done.stdout, re.MULTILINE) == ["p2"]
    assert done.stdout.count("FAILED") == 1, "p1 is not blamed for the renewal that p2 has missed"

    def outdated():
        return re.findall(
            r"^(.+): its revocation list", site.laptop.attempt("clientctl doctor").stdout, re.MULTILINE
        )

    block_until(lambda: outdated() == [f"proxy {site.urls(['p2'], 5379)[0]}"], outdated)


def test_the_power_of_all_is_cut(site):
    site.load.check()
    for name in site.names:
        site.machines[name].cut_power()
    site.load.stop()
    others = [site.machines[it] for it in site.names]
    each(lambda it: it.halt(), others)
    others.remove(site["p1"])
    each(lambda it: it.boot(), others)
    site.load.excuse()
    site.load.start()
    site.load.check()


def test_the_timer_renews(site):
    """p1 returns after two days, so the renewal is overdue. It also brings p2 the list that it lacks."""

    def certificates():
        found = [it for name in site.names for it in site.machines[name].path("/etc/raftd").glob("*/*.crt")]
        return {path: path.read_text() for path in found if not path.name.endswith("-ca.crt")}

    p1 = site["p1"]
    site.proxies.remove("p1")
    before, invocations = certificates(), site.invocations()
    assert len(before) == 3 * len(invocations) + 1
    os.utime(p1.path("/var/lib/systemd/timers/stamp-raftd-renewal.timer"), (time.time() - 2 * DAY_S,) * 2)
    p1.path(PAUSED_RENEWAL).unlink()
    p1.boot()
    block_until(lambda: p1.shown("raftd-renewal", "ExecMainExitTimestampMonotonic") != "0")
    assert p1.shown("raftd-renewal", "Result") == "success"
    site.pause_daily_renewal()
    assert not [path for path, text in certificates().items() if text == before[path]]
    for name in invocations:
        site.machines[name].wait_for(f"journalctl --boot -u {site.unit(name)}", "certificates reloaded")
    assert site.invocations() == invocations
    site.proxies.insert(0, "p1")
    site.check_revocations()
    site.check_that_all_is_well()
    site.load.check()


def test_a_node_is_retired(site):
    site.nodes.remove("n4")
    site.will_revoke_node("n4")
    before = site.invocations()
    site.follow(MEMBERS["Retire machines"])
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
    restored = restored_revision(site.follow(RESTORE["Restore a backup"]))
    assert restored >= last
    site.load.wait_for_a_write()
    # The restored cluster's revisions begin at the time in microseconds.
    site.load.excuse(lost=lambda revision: restored < revision < began_us)
    p1.shell("systemctl start raftd-backup")
    site.load.check()
    site.load.stop()
    site.check_revocations()
    site.check_that_all_is_well()
