"""`clientctl deliver` when things go wrong, on machines with a real systemd that let root log in."""

import json
import re

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.commands import call
from tests.e2e.machines.fleet import each
from tests.e2e.machines.images import NEXT_VERSION, VERSION

pytestmark = ON_MACHINES

ADDRESSES = {"admin": "10.0.1.5", "n1": "10.0.1.11", "n2": "10.0.1.12", "n3": "10.0.1.13"}


def create(fleet, images, name):
    machine = fleet.create(name, ADDRESSES[name], release := images.present())
    machine.boot()
    machine.shell(release.installer)
    if name == "admin":
        machine.create_ssh_key()
    else:
        machine.authorize(fleet.machines["admin"])
    return machine


@pytest.fixture(scope="module")
def admin(fleet, images):
    made = create(fleet, images, "admin")
    each(lambda name: create(fleet, images, name), ("n1", "n2", "n3"))
    return made


def deliver(admin, flags=""):
    """Return the exit status, and what was done by machine."""
    done = admin.attempt(
        f"cd /root && clientctl setup {flags} >/dev/null && clientctl deliver --yes --wait 3m"
    )
    return done.returncode, dict(line.split(": ", 1) for line in done.stdout.splitlines())


def members(admin):
    line = "clientctl --config-file /root/certs/root/clientctl.toml --timeout 60s member list -w json"
    return {it["name"]: it for it in json.loads(admin.shell(line))["members"]}


def test_no_cluster_is_bootstrapped_with_a_wrong_address(admin, fleet):
    status, said = deliver(admin, "--node n1=10.0.1.11 --node n2=10.0.1.12 --node n3=10.0.1.99")
    assert status == 3
    assert said["n3"].startswith("FAILED: ssh: connect to host 10.0.1.99")
    assert said["(cluster)"].startswith("FAILED: nothing was changed")
    assert not fleet.machines["n1"].path("/etc/raftd/n1.toml").exists()


def test_a_node_that_does_not_start_ends_the_delivery_with_its_last_words(admin, fleet):
    admin.shell("cd /root && clientctl setup --node n3=10.0.1.13 && echo 'colour = 1' >>certs/n3/n3.toml")
    status, said = deliver(admin)
    assert status == 3
    assert re.search("FAILED: raftd@n3 failed to start: .*colour", said["n3"])
    assert said["(cluster)"] == "FAILED: it cannot serve without n3"
    assert fleet.machines["n3"].shown("raftd@n3", "UnitFileState") == "enabled"


def test_initial_members_that_wait_get_the_corrected_node(admin, fleet):
    admin.shell("sed -i /colour/d /root/certs/n3/n3.toml")
    status, said = deliver(admin, "--backup /srv/backup --lifetime 365d")
    assert status == 0, said
    assert members(admin).keys() == {"n1", "n2", "n3"}
    admin.wait_for("cd /root && clientctl doctor", "All is well. 3 of 3")
    assert fleet.machines["n1"].shell("clientctl put key value") == "OK\n"


def test_a_new_node_that_cannot_be_reached_changes_no_member(admin):
    before = members(admin)
    status, said = deliver(admin, "--node n4=10.0.1.99 --remove n3")
    assert status == 3
    assert said["(cluster)"] == "FAILED: the membership will not be changed until n4 is running"
    assert members(admin) == before
    status, said = deliver(admin, "--node n3=10.0.1.13 --remove n4")
    assert (status, members(admin)) == (3, before)
    assert said["n4"].startswith("revoked; FAILED: revoked, but could not be stopped")
    assert deliver(admin) == (0, dict.fromkeys(before, "up to date"))


def test_a_node_that_was_retired_while_it_was_down_can_return(admin, fleet):
    fleet.machines["n3"].halt()
    assert deliver(admin, "--remove n3")[0] == 3
    assert members(admin).keys() == {"n1", "n2"}
    fleet.machines["n3"].boot()
    status, said = deliver(admin, "--node n3=10.0.1.13")
    assert status == 0, said
    assert "moved its data" in said["n3"]
    assert (
        fleet.machines["n3"].shell("clientctl --endpoints https://10.0.1.13:2379 get key") == "key\nvalue\n"
    )


def test_a_node_moves_to_another_address(admin, fleet):
    before = members(admin)["n2"]
    call(*fleet.argv("ip", "-n", "n2", "address", "flush", "eth0"))
    call(*fleet.argv("ip", "-n", "n2", "address", "add", "10.0.1.22/16", "dev", "eth0"))
    status, said = deliver(admin, "--node n2=10.0.1.22")
    assert status == 0, said
    after = members(admin)["n2"]
    assert (after["ID"], after["peerURLs"]) == (before["ID"], ["https://10.0.1.22:2380"])


def test_a_lost_machine_is_replaced(admin, fleet, images):
    before = members(admin)["n3"]
    fleet.machines["n3"].halt()
    create(fleet, images, "n3")
    status, said = deliver(admin)
    assert status == 0, said
    assert members(admin)["n3"]["ID"] != before["ID"]
    admin.wait_for("cd /root && clientctl doctor", "All is well. 3 of 3")


def test_a_timer_outside_the_cluster_renews_whatever_ssh_shares(admin):
    admin.write("/root/.ssh/config", "ControlMaster auto\nControlPath ~/.ssh/%C\nControlPersist 10m\n")
    admin.shell("mv /root/certs /etc/raftd && clientctl setup --dir /etc/raftd/certs")
    admin.shell("systemctl enable --now raftd-renewal.timer && systemctl start raftd-renewal")
    admin.wait_for("journalctl -u raftd-renewal", "delivered /etc/raftd/certs/n3")
    admin.wait_for("clientctl doctor", "All is well. 3 of 3")


def test_a_package_is_delivered_to_machines_without_pypi(admin, fleet, images):
    (package,) = images.packaged().files.glob("raftd_*.deb")
    admin.path("/root/raftd.deb").write_bytes(package.read_bytes())
    (new := fleet.create("app", "10.0.1.20")).boot()
    new.authorize(admin)
    admin.shell("clientctl setup --dir /etc/raftd/certs --client app=10.0.1.20")
    assert (
        admin.shell("clientctl deliver --upgrade --software /root/raftd.deb").count("installed raftd.deb")
        == 4
    )
    assert new.shell("clientctl put app/key value") == "OK\n"
    admin.path("/root/next.tar.gz").write_bytes(images.next().archive.read_bytes())
    refused = admin.attempt("clientctl deliver --upgrade --software /root/next.tar.gz")
    assert "it was installed from the Debian package" in refused.stdout


def test_a_package_is_copied_to_a_new_machine_and_rolled_back_by_dpkg(admin, fleet, images):
    (package,) = images.next_package().files.glob("next/raftd_*.deb")
    admin.path("/root/next.deb").write_bytes(package.read_bytes())
    admin.shell("clientctl deliver --upgrade --software /root/next.deb && rm /root/*.deb")
    fleet.machines["app"].halt()
    (new := fleet.create("app", "10.0.1.20")).boot()
    new.authorize(admin)
    versions = "dpkg-query --show --showformat '${Version} ' raftd; clientctl --version"
    admin.shell("clientctl deliver")
    assert new.shell(versions) == f"{NEXT_VERSION}-1 clientctl {NEXT_VERSION}\n"
    assert admin.shell("clientctl deliver --rollback --yes").count("switched to release") == 3
    for machine in (new, fleet.machines["n1"]):
        assert machine.shell(versions) == f"{VERSION}-1 clientctl {VERSION}\n"
    # The timer's own run fails if it falls into a delivery, which locks the directory.
    admin.shell("systemctl start raftd-renewal")
    admin.wait_for("clientctl doctor", "All is well. 3 of 3")
