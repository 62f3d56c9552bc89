"""The setup in one step of docs/guides/install.md, on machines with a real systemd."""

import subprocess

import pytest

from tests.deploy.conftest import ADDRESSES, Releases
from tests.deploy.machine import Fleet, Machine, needs_machines, until

pytestmark = [needs_machines, pytest.mark.xdist_group("services")]

INSTALL = "/release/deploy/install.sh --wheels /wheels --wheel /release/raftd-*.whl /folder"
SSH = f"""#!/bin/sh
# Stands in for ssh: the node delivers to itself, and drops what is for the proxy.
shift 3
[ "$1" = root@{ADDRESSES["plain-node"]} ] || exec cat >/dev/null
shift
exec "$@"
"""


def test_from_one_command_to_a_cluster_that_renews(
    machines: Fleet, image: Machine, releases: Releases
) -> None:
    """The node also keeps the authorities, which saves a machine."""
    node, proxy = (machines.machine(name, image) for name in ("plain-node", "plain-proxy"))
    for machine in (node, proxy):
        machine.install(releases.present)
    node.write("/usr/local/bin/ssh", SSH.encode(), "755")
    flags = (f"--node=n1={ADDRESSES[node.name]}", f"--proxy=p1={ADDRESSES[proxy.name]}")
    node.run("clientctl", "setup", "--dir=/etc/raftd/certs", "--backup=/mnt/backup", *flags)
    with node.booted(), proxy.booted():
        for machine, name in ((node, "n1"), (proxy, "p1")):
            packed = subprocess.check_output(node.argv("tar", "-c", "-C", f"/etc/raftd/certs/{name}", "."))
            machine.run("sh", "-c", "mkdir /folder && tar -x -C /folder", stdin=packed)
            machine.run("sh", "-c", INSTALL)
        proxy.run("bash", "-lec", "clientctl user add root --new-user-password x; clientctl auth enable")
        assert proxy.run("bash", "-lc", "clientctl put key value") == "OK\n"
        until(lambda: "All is well" in node.run("bash", "-lc", "clientctl doctor || true"))

        files = ("cat", "/etc/raftd/tls/peer.crt", "/etc/raftd/operator/client.crt")
        before = node.run(*files)
        node.run("systemctl", "enable", "--now", "raftd-renewal.timer")
        node.run("systemctl", "start", "raftd-renewal")
        renewed = node.run(*files)
        assert renewed != before
        assert renewed == node.run("cat", "/etc/raftd/certs/n1/peer.crt", "/etc/raftd/certs/root/client.crt")
        until(lambda: "certificates reloaded" in node.run("journalctl", "--unit=raftd@n1", "--output=cat"))
        assert "whose certificates are newer" in node.run("sh", "-c", INSTALL)
        assert node.run(*files) == renewed
