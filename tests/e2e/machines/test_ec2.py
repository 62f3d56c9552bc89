"""The life of the EC2 stack by docs/guides/ec2.md, on machines with a real systemd and a stand-in for AWS."""

import json
import os
import re
from dataclasses import replace

import pytest

from docs.generators.console import blocks
from tests.e2e.machines.cloud import LOGICAL, NOISE_BYTES, USER_DATA, VOLUME_BYTES, serving
from tests.e2e.machines.commands import call
from tests.e2e.machines.ec2 import (
    GUIDE,
    ON_EC2,
    PAGE,
    UNITS,
    boot_operator,
    check_that_all_is_well,
    invocations,
    is_auth_on,
    launch_by_the_guide,
    upgrade,
)
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import NODES, follow
from tests.repository.deploy.stack import created
from tests.support.waiting import block_until

pytestmark = ON_EC2

RENEWALS = "secretsmanager.PutSecretValue"


@pytest.fixture(scope="module")
def cloud(fleet, images):
    (auth,) = re.findall(r"ParameterKey=EnableAuth,ParameterValue=(\w+)", PAGE)
    with (
        created("raftd", EnableAuth=auth) as stack,
        serving(fleet, stack, (images.present(), images.next())) as made,
    ):
        yield made


@pytest.fixture(scope="module")
def operator(cloud):
    return boot_operator(cloud, "present")


@pytest.fixture(scope="module")
def load(fleet, tmp_path_factory):
    made = Load(fleet.machines["client"], tmp_path_factory.mktemp("load"), "load/")
    made.start()
    yield made
    fleet.machines["client"].cut_power()
    made.stop()


def first_volume(node):
    return re.search(r"--volume (\S+)", node.path(USER_DATA).read_text())[1]


def member_ids(fleet):
    listed = json.loads(fleet.machines["client"].shell("clientctl --timeout 60s member list -w json"))
    return {it.get("name"): it["ID"] for it in listed["members"]}


def test_the_stack_comes_up(fleet, cloud, operator):
    launch_by_the_guide(cloud, operator, "present")
    for name, units in UNITS.items():
        assert fleet.machines[name].run("systemctl", "is-enabled", *units) == "enabled\n" * len(units)
        assert fleet.machines[name].path("/var/lib/dnf-has-installed").exists()
    check_that_all_is_well(fleet)
    assert fleet.machines["client"].shell("clientctl put hello world") == "OK\n"


def test_a_certificate_without_a_user_may_not_read(fleet, operator):
    assert is_auth_on(fleet)
    client = fleet.machines["client"]
    operator.shell("cp -a certs /root/copy && clientctl setup --dir /root/copy --client ann")
    for file in ("client.crt", "client.key"):
        client.write(f"/root/{file}", operator.path(f"/root/copy/ann/{file}").read_text(), 0o600)
    get = "clientctl --cert /root/client.crt --key /root/client.key get hello"
    assert client.attempt(get).returncode
    client.shell("clientctl user add ann --no-password && clientctl user grant-role ann root")
    assert client.shell(get) == "hello\nworld\n"


def test_starting_proxyd_starts_those_behind_nginx(fleet):
    p1 = fleet.machines["p1"]
    p1.shell("systemctl stop proxyd@2 && systemctl start proxyd")
    p1.wait_for("systemctl show -p SubState proxyd@2", "running")
    assert p1.shown("proxyd", "ActiveState") == "inactive"
    p1.wait_for("clientctl doctor", "All is well")


def test_only_the_security_groups_ports_are_open(fleet):
    def connects(source, target, port):
        line = f"timeout 2 bash -c ': >/dev/tcp/{fleet.machines[target].address}/{port}'"
        return fleet.machines[source].attempt(line).returncode == 0

    block_until(lambda: connects("p1", "n1", 2379))
    assert not any(connects(*it) for it in (("client", "n1", 2379), ("p1", "n1", 22), ("p1", "n1", 2380)))


def test_the_guide_finds_the_enlarged_volume(fleet, cloud):
    """Growing a mounted file system needs CAP_SYS_RESOURCE, which CI lacks, so this ends at the request."""
    file, device = cloud.disks[first_volume(fleet.machines["n1"])]
    os.truncate(file, 2 * VOLUME_BYTES)
    call("losetup", "--set-capacity", device)
    (step,) = GUIDE["Enlarge the data volumes"]
    request = "is mounted on /var/lib/raftd; on-line resizing required"
    assert request in fleet.machines["n1"].attempt(step.command).stdout
    before = invocations(fleet)
    assert request in fleet.machines["n1"].run(USER_DATA)
    assert invocations(fleet) == before


def test_another_first_boot_changes_nothing(fleet, cloud):
    """Nor does it store the certificates again, which would use up the secrets' versions."""
    before = invocations(fleet), cloud.calls[RENEWALS]
    for name in ("client", "p1"):
        assert f"{name}: up to date" in fleet.machines[name].run(USER_DATA)
    # The user data of an earlier template.
    fleet.machines["n2"].shell(f"sed -E 's/ --attach \\S+//' {USER_DATA} | bash")
    assert (invocations(fleet), cloud.calls[RENEWALS]) == before


def test_a_terminated_node_returns_with_its_volume(fleet, cloud, load):
    before = member_ids(fleet)
    cloud.terminate("n1")
    load.wait_for_a_write()
    cloud.launch("n1")
    check_that_all_is_well(fleet)
    assert member_ids(fleet) == before
    load.check()


def test_a_volume_that_has_held_data_is_never_formatted(fleet, cloud, load):
    """Not even if it looks new. The signal names the cause."""
    node = fleet.machines["n3"]
    node.shell("systemctl stop raftd@n3 && umount /var/lib/raftd")
    file, device = cloud.disks[first_volume(node)]
    call("blkdiscard", "--force", device)  # also the backups of its superblock
    noise = os.urandom(NOISE_BYTES)
    with open(device, "r+b") as disk:
        disk.write(noise)
        os.fsync(disk.fileno())
    assert node.attempt(USER_DATA).returncode == 1
    assert cloud.signals[-1]["Status"] == "FAILURE"
    assert "so it was not formatted" in cloud.signals[-1]["Reason"]
    with file.open("rb") as disk:
        is_untouched = disk.read(NOISE_BYTES) == noise
        while rest := disk.read(NOISE_BYTES):
            is_untouched &= rest == bytes(len(rest))
    assert is_untouched


def test_a_node_whose_volume_is_gone_replaces_its_member(fleet, cloud, load):
    before = member_ids(fleet)
    (volume,) = cloud.terminate("n3")
    cloud.stack.ec2.delete_volume(VolumeId=volume)
    cloud.launch("n3")
    check_that_all_is_well(fleet)
    assert member_ids(fleet)["n3"] != before["n3"]
    assert len(cloud.disks) == len(NODES) + 1
    assert "only joins a cluster that exists" in fleet.machines["n3"].shell("journalctl -u raftd@n3")
    assert not [
        name for name in NODES if fleet.machines[name].path(f"/var/lib/raftd/{name}/NEW-CLUSTER").exists()
    ]
    load.check()


def test_the_runbook_recovers_from_two_lost_volumes(fleet, cloud, load):
    fleet.machines["n2"].shell("systemctl stop raftd@n2")
    load.wait_for_a_write()
    for name in ("n2", "n3"):
        (volume,) = cloud.terminate(name)
        cloud.stack.ec2.delete_volume(VolumeId=volume)
    cloud.launch("n2", "n3")
    doctor, force, *_ = blocks("runbook.md")["`has the cluster's data, but no quorum`"]
    follow(fleet, [*doctor, *force, *GUIDE["In an outage"]])
    check_that_all_is_well(fleet)
    load.wait_for_a_write()
    load.excuse()
    load.check()


def test_an_upgrade_ends_if_it_may_not_see_its_results(operator):
    denying = '[ "$1" = ssm ] || exec /usr/local/bin/aws "$@"; echo AccessDenied >&2; exit 254'
    sending = '[ "$2" != send-command ] || exec echo 1'
    operator.write("/root/denied/aws", f"#!/bin/sh\n{sending}\n{denying}\n", 0o755)
    done = operator.attempt("PATH=/root/denied:$PATH deploy/ec2/upgrade.sh raftd")
    assert (done.returncode, "AccessDenied" in done.stderr) == (1, True)


def test_renewed_certificates_arrive_without_a_restart(fleet, cloud, operator, load):
    # These secrets are stored with the certificates of yesterday, and one has been scheduled for deletion.
    operator.shell(
        "touch --date yesterday certs/*/*.crt && aws secretsmanager delete-secret --secret-id raftd/n1"
    )
    assert "restored secret raftd/n1" in operator.shell("deploy/ec2/release.sh certificates certs")
    before, renewals = invocations(fleet), cloud.calls[RENEWALS]
    fleet.machines["client"].shell("systemctl start raftd-certificates")
    assert cloud.calls[RENEWALS] == renewals + len(LOGICAL)
    assert "raftd-renewal" not in fleet.machines["client"].shell("ls /run")
    for name, units in UNITS.items():
        fleet.machines[name].shell("systemctl start raftd-certificates")
        fleet.machines[name].wait_for(f"journalctl -u {units[0]}", "certificates reloaded")
    assert invocations(fleet) == before
    load.check()


def test_an_applications_certificate_is_renewed_too(fleet, operator):
    operator.shell("clientctl setup --client billing && touch --date yesterday certs/billing/*.crt")
    operator.shell("deploy/ec2/release.sh certificates certs")
    operator.shell("aws secretsmanager create-secret --name raftd/password --secret-string secret")
    fleet.machines["client"].shell("/opt/raftd-release/deploy/ec2/certificates.sh renew raftd")
    (fetch,) = re.findall(r"^aws secretsmanager get-secret-value .+", PAGE, re.M)
    operator.shell(f"mkdir FOLDER && {fetch.replace('NAME', 'billing')}")
    assert operator.shell("cat FOLDER/client.crt") != operator.shell("cat certs/billing/client.crt")


def test_half_a_secret_changes_nothing(fleet, operator):
    client = fleet.machines["client"]
    before = client.shell("ls -lR /etc/raftd")
    operator.shell(
        "echo no archive >half && aws secretsmanager create-secret --name half --secret-binary fileb://half"
    )
    assert (
        "not in gzip format"
        in client.attempt("/opt/raftd-release/deploy/ec2/certificates.sh fetch half").stderr
    )
    assert client.shell("ls -lR /etc/raftd") == before


def test_an_upgrade_loses_no_request(fleet, operator, images, load):
    upgrade(fleet, operator, images.next())
    assert is_auth_on(fleet)
    load.check()


def test_a_backup_is_restored(fleet, load):
    client = fleet.machines["client"]
    (url,) = re.findall(r"s3://\S+", client.shell("cat /etc/raftd/backup.env"))
    load.stop()
    load.wait_for_the_backup(client, url)
    client.shell("systemctl stop raftd-backup && clientctl del '' --from-key && clientctl put later lost")
    upload, download, check = (
        [replace(it, command=it.command.replace("BACKUPS", url.split("/")[2])) for it in block]
        for block in blocks("guides/ec2.md")["Restore"]
    )
    fill, start = blocks("runbook.md")["Restore by hand"][1:3]
    follow(fleet, upload)
    client.shell("systemctl start raftd-backup")
    follow(fleet, [*download, *fill, *start, *check])
    assert client.shell("clientctl get hello; clientctl get later || true") == "hello\nworld\n"
    load.start()
    load.check()
