"""The life of the EC2 stack by docs/guides/ec2.md, on machines with a real systemd and a stand-in for AWS."""

import json
import os
import re
from dataclasses import replace

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.cloud import LOGICAL, NOISE_BYTES, USER_DATA, VOLUME_BYTES, serving
from tests.e2e.machines.commands import call
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import NODES, follow
from tests.repository.deploy.stack import REGION, created, needs_aws
from tests.repository.manual.console import DOCS, Step, blocks, sections
from tests.support.waiting import block_until

pytestmark = [
    *ON_MACHINES,
    needs_aws,
    pytest.mark.needs("flask", "nft"),
    pytest.mark.filterwarnings("ignore:Tried to parse:UserWarning"),
]

GUIDE = sections("guides/ec2.md")
BUCKET = "a-bucket"
UNITS = {**{name: (f"raftd@{name}",) for name in NODES}, "p1": ("proxyd@1", "proxyd@2", "nginx")}
RENEWALS = "secretsmanager.PutSecretValue"
OPERATOR = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_DEFAULT_REGION": REGION}


@pytest.fixture(scope="module")
def cloud(fleet, images):
    with created("raftd") as stack, serving(fleet, stack, (images.present(), images.next())) as made:
        yield made
        for machine in fleet.machines.values():
            machine.cut_power()


@pytest.fixture(scope="module")
def operator(cloud):
    machine = cloud.machine("operator", "10.80.0.3")
    machine.environment |= OPERATOR
    machine.path("/checkout").symlink_to("releases/present")
    machine.boot()
    machine.shell("deploy/ec2/install-release.sh")
    return machine


@pytest.fixture(scope="module")
def load(fleet, tmp_path_factory):
    made = Load(fleet.machines["client"], tmp_path_factory.mktemp("load"), "load/")
    made.start()
    yield made
    fleet.machines["client"].cut_power()
    made.stop()


def upload(operator, release):
    """Do the last step of `release.sh software`, whose archive is part of the image."""
    operator.shell(
        f"aws s3 cp --only-show-errors /releases/{release}.tar.gz s3://{BUCKET}/raftd/release.tar.gz"
    )


def invocations(fleet):
    return {
        unit: fleet.machines[name].shown(unit, "InvocationID") for name, it in UNITS.items() for unit in it
    }


def first_volume(node):
    return re.search(r"--volume (\S+)", node.path(USER_DATA).read_text())[1]


def member_ids(fleet):
    listed = json.loads(fleet.machines["client"].shell("clientctl --timeout 60s member list -w json"))
    return {it.get("name"): it["ID"] for it in listed["members"]}


def check_that_all_is_well(fleet):
    follow(fleet, [Step("client", "clientctl doctor", "All is well. 3 of 3 voters are healthy…")])


def test_the_stack_comes_up(fleet, cloud, operator):
    (commands,) = re.findall(r"^(aws s3 mb .+?)^```", (DOCS / "guides/ec2.md").read_text(), re.M | re.S)
    for command in commands.replace("\\\n", "").replace("BUCKET", BUCKET).strip().splitlines():
        if "release.sh software" in command:
            upload(operator, "present")
        else:
            operator.shell(command)
    cloud.launch(*LOGICAL)
    assert sorted((it["UniqueId"], it["Status"]) for it in cloud.signals) == [
        (it, "SUCCESS") for it in sorted(LOGICAL)
    ]
    for name, units in UNITS.items():
        assert fleet.machines[name].run("systemctl", "is-enabled", *units) == "enabled\n" * len(units)
        assert fleet.machines[name].path("/var/lib/dnf-has-installed").exists()
    check_that_all_is_well(fleet)
    assert fleet.machines["client"].shell("clientctl put hello world") == "OK\n"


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
    fleet.machines["client"].run(USER_DATA)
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
    upload(operator, "next")
    assert operator.shell("deploy/ec2/upgrade.sh raftd").endswith("upgrade.sh: raftd is upgraded\n")
    (release,) = (images.next().layer / "opt/raftd/releases").iterdir()
    for name, units in UNITS.items():
        for unit in set(units) - {"nginx"}:
            assert release.name in fleet.machines[name].run("systemctl", "status", "--full", unit)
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
