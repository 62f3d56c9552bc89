"""`clientctl restore` with an etcd's snapshot, and with a backup in an S3 server on the client machine."""

import os
import shutil
import subprocess

import pytest
import trio

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import ADDRESSES, FIVE, Site
from tests.support.processes.real_etcd import start_etcd, until_it_serves

pytestmark = [*ON_MACHINES, pytest.mark.needs("minio", "etcd", "etcdctl")]

S3 = "10.0.1.20:5379"
"""The firewall lets this port through."""
CREDENTIALS_FILE = "/etc/s3-credentials"
CREDENTIALS = "[default]\naws_access_key_id = tester\naws_secret_access_key = of-the-tester\n"
SETTINGS = f"""
BACKUP_FLAGS=--s3-endpoint=http://{S3}
AWS_SHARED_CREDENTIALS_FILE={CREDENTIALS_FILE}
AWS_EC2_METADATA_DISABLED=true
"""


@pytest.fixture(scope="module")
def site(fleet, images):
    release = images.present()
    made = Site(fleet, images, release, installer=release.installer)
    made.launch(FIVE)
    made.trust_host_keys()
    shutil.copy(os.environ["S3_SERVER"], made["app"].path("/usr/local/bin/minio"))
    variables = "ROOT_USER=tester", "ROOT_PASSWORD=of-the-tester", "BROWSER=off", "UPDATE=off"
    flags = " ".join(f"--setenv=MINIO_{variable}" for variable in variables)
    made["app"].shell(
        f"mkdir -p /srv/s3/bucket && systemd-run --uid=0 {flags} minio server --address {S3} /srv/s3"
    )
    made["app"].wait_for("journalctl --identifier minio", "API:")
    made["p1"].write(CREDENTIALS_FILE, CREDENTIALS)
    machines = " ".join(
        f"--{role} {name}=10.0.1.{ADDRESSES[name]} --ssh {name}=203.0.113.{ADDRESSES[name]}"
        for name, role in zip(FIVE, ("node", "node", "node", "proxy", "client"), strict=True)
    )
    made.laptop.shell(
        f"clientctl setup --ssh-user ubuntu --ssh-key ~/cluster.pem {machines} "
        "--backup s3://bucket/a --lifetime 365d"
    )
    made.laptop.shell(f"echo '{SETTINGS}' >>certs/p1/backup.env && clientctl deliver --enable-auth")
    made["app"].shell("clientctl put app/greeting hello")
    return made


def check(site, greeting):
    site["app"].wait_for("clientctl get app/greeting --print-value-only", greeting)
    assert "permission denied" in site["app"].attempt("clientctl put forbidden 1").stderr
    site.laptop.wait_for("clientctl doctor", "All is well. 3 of 3")


def test_an_etcds_data_moves_in_with_the_users_and_the_backup_in_force(site, tmp_path):
    process, endpoint = start_etcd(tmp_path)
    try:
        trio.run(until_it_serves, endpoint)
        for command in (("put", "app/greeting", "moved"), ("snapshot", "save", tmp_path / "etcd.db")):
            subprocess.run(["etcdctl", f"--endpoints={endpoint}", *command], check=True)
    finally:
        process.kill()
        process.wait()
    shutil.copyfile(tmp_path / "etcd.db", site.laptop.path("/checkout/etcd.db"))
    site.laptop.shell("clientctl snapshot save --dir certs own.db")
    assert "Authentication: stays on" in site.laptop.shell("clientctl restore etcd.db --yes 2>&1")
    check(site, "moved")


def test_a_node_with_credentials_restores_from_s3_after_the_loss_of_all_data(site):
    site["p1"].halt()
    for name in NODES:
        site[name].shell("systemctl stop raftd@$NODE && rm -r /var/lib/raftd/*")
    assert "add credentials to certs/p1/backup.env" in site.laptop.attempt("clientctl restore --yes").stdout
    site["n2"].write(CREDENTIALS_FILE, CREDENTIALS)
    done = site.laptop.attempt("clientctl restore --yes --wait 45s")
    assert "the data is in place, but p1, app failed" in done.stderr, done
    site["p1"].boot()
    site.laptop.shell("clientctl deliver")
    check(site, "moved")
    site.laptop.wait_for("clientctl doctor", "The backup reaches back to")


def test_doctor_reports_that_authentication_was_turned_off(site):
    site["n1"].shell("clientctl auth disable")
    for machine in (site.laptop, site["n1"]):
        machine.wait_for("clientctl doctor", "no longer has authentication")
    site.laptop.shell("clientctl restore own.db --yes")
    check(site, "hello")
    site.laptop.shell("clientctl restore --undo --yes")
    check(site, "moved")
