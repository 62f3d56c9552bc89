"""The commands of docs/guides/ec2.md, from the first to the upgrade, without AWS: five machines with a real
systemd run the template's user data. Files replace the bucket and the secrets, loop devices the volumes."""

import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.deploy.aws import INSTANCES, SUCCESSOR, VOLUMES, environment
from tests.deploy.conftest import ADDRESSES, Releases
from tests.deploy.machine import BOUND_S, Fleet, Machine, by_id, needs_machines, until, writing
from tests.deploy.stack import DEPLOY, created, needs_aws

pytestmark = [
    needs_machines,
    needs_aws,
    pytest.mark.xdist_group("services"),
    pytest.mark.filterwarnings("ignore:Tried to parse:UserWarning"),
]

NODES = ("n1", "n2", "n3")
RELEASE = str(DEPLOY / "ec2" / "release.sh")
LOGICAL = {"n1": "Node1", "n2": "Node2", "n3": "Node3", "p1": "Proxy1", "client": "Client"}
SIGNAL = "http://signal.invalid/"
CURL = """#!/bin/sh
# Records the signals that CloudFormation would get.
echo "$@" >>/aws/signals
"""
RUNBOOK = DEPLOY.parent / "docs/guides/ec2.md"
BACKUP = "/var/lib/raftd-backup"
BUCKET = "a-bucket"
PROXY = f"{ADDRESSES['p1']}:2379"
FILES = tuple(f"/etc/raftd/tls/{name}" for name in ("server-ca.crt", "client.crt", "client.key"))
UNITS = {**{name: (f"raftd@{name}",) for name in NODES}, "p1": ("proxyd@1", "proxyd@2", "nginx")}


@dataclass
class Cluster:
    """`home` is the operator's working directory; the stand-in for AWS keeps its files in `home`/aws."""

    home: Path
    machines: Mapping[str, Machine]

    def command(self, *argv: str) -> str:
        """Run a command on the operator's machine."""
        done = subprocess.run(
            argv, env=environment(self.home), cwd=self.home, capture_output=True, timeout=BOUND_S
        )
        assert done.returncode == 0, f"{argv}: {(done.stdout + done.stderr).decode()}"
        return done.stdout.decode()

    def upload(self, release: bytes) -> None:
        """Upload a release, as `release.sh software` does."""
        (self.home / "release.tar.gz").write_bytes(release)
        self.command("aws", "s3", "cp", "release.tar.gz", f"s3://{BUCKET}/raftd/release.tar.gz")

    def publish(self, *names: str) -> None:
        """Copy the bucket to these instances, and to each its own secret; to the client all."""
        for name in names:
            secrets = "secrets" if name == "client" else f"secrets/raftd/{name}"
            packed = subprocess.check_output(["tar", "-C", self.home / "aws", "-c", "s3", secrets])
            self.machines[name].run("mkdir", "--parents", "/aws")
            self.machines[name].run("tar", "-x", "-C", "/aws", stdin=packed)

    def client(self, command: str) -> str:
        """Run a command on the client instance, in a login shell like that of `sudo -i`."""
        return self.machines["client"].run("bash", "-lc", command)


@pytest.fixture(scope="module")
def cluster(
    machines: Fleet, image: Machine, releases: Releases, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("home")
    instances: dict[str, Machine] = {}
    made = Cluster(home, instances)
    # The command is taken from the runbook.
    (certs,) = re.findall(r"clientctl certs init [^`]*?--admin client", RUNBOOK.read_text())
    made.command(*certs.replace("\\\n", " ").split())
    made.command(RELEASE, "certificates", "certs")
    made.command(RELEASE, "authorities", "certs")
    with created("five") as stack, ExitStack() as running:
        for operation, answer in stack.answers().items():
            (home / "aws" / f"{operation}.json").write_text(json.dumps(answer, default=str))
        made.upload(releases.present)
        ids, argvs = stack.instances(), {}
        for name, logical in LOGICAL.items():
            instance = ids[logical]
            instances[name] = machine = machines.machine(name, image)
            machine.write("/usr/local/bin/curl", CURL.encode(), "755")
            made.publish(name)
            user_data = stack.user_data(instance).replace("${Signal}", SIGNAL)
            # A directory stands in for the bucket, so that nothing looks for credentials.
            user_data = re.sub(r"--backup s3://\S+", f"--backup {BACKUP}", user_data)
            machine.write("/user-data", user_data.encode(), "755")
            volume = re.search(r"--volume (\S+)", user_data)
            volumes = {volume[1]: machines.volume(f"{name}.disk")} if volume else {}
            if volume:
                volumes[SUCCESSOR] = machines.volume(f"{name}.successor")
                machine.write(f"/aws/{VOLUMES}", f"{volume[1]} available None -\n".encode())
            machine.write("/var/lib/cloud/data/instance-id", instance["InstanceId"].encode())
            running.enter_context(machine.booted(volumes))
            machine.run("/user-data")
            argvs[instance["InstanceId"]] = machine.argv()
        (home / "aws" / INSTANCES).write_text(json.dumps(argvs))
        yield made


def pids(cluster: Cluster) -> dict[str, str]:
    """The main process of each service."""
    show = ("systemctl", "show", "--value", "--property=MainPID")
    return {unit: cluster.machines[name].run(*show, unit) for name, units in UNITS.items() for unit in units}


def test_every_instance_signals_that_it_is_set_up(cluster: Cluster) -> None:
    for name, machine in cluster.machines.items():
        (signal,) = machine.run("cat", "/aws/signals").splitlines()
        assert f'"Status": "SUCCESS", "UniqueId": "{name}"' in signal
        assert signal.endswith(SIGNAL)
    for name, units in UNITS.items():
        assert cluster.machines[name].run("systemctl", "is-enabled", *units) == "enabled\n" * len(units)
        for unit in units:
            assert cluster.machines[name].run("systemctl", "is-active", unit) == "active\n"


def test_the_backup_runs_in_its_sandbox(cluster: Cluster) -> None:
    until(lambda: "has the cluster's HashKV" in cluster.client(f"clientctl backup verify {BACKUP} || true"))


def test_a_second_run_changes_nothing(cluster: Cluster) -> None:
    before = pids(cluster)
    for name in ("n1", "client"):
        cluster.machines[name].run("/user-data")
    assert pids(cluster) == before


def test_a_damaged_volume_is_not_formatted(cluster: Cluster) -> None:
    """blkid does not tell it from an empty one. The signal names the cause; after a repair the same user
    data mounts the volume again."""
    machine = cluster.machines["n3"]
    device = machine.run("findmnt", "--noheadings", "--output=SOURCE", "/var/lib/raftd").strip()
    machine.run("systemctl", "stop", "raftd@n3")
    machine.run("umount", "/var/lib/raftd")
    machine.run("dd", "if=/dev/zero", f"of={device}", "bs=4k", "count=1", "conv=fsync")
    with pytest.raises(AssertionError, match="holds data but no intact ext4 file system"):
        machine.run("/user-data")
    signal = machine.run("tail", "--lines=1", "/aws/signals")
    assert '"Status": "FAILURE", "UniqueId": "n3"' in signal
    assert "so it was not formatted" in signal
    # A volume as small as this one has blocks of 1 KiB. Status 1 means that errors were corrected.
    machine.run("sh", "-c", f"e2fsck -y -b 8193 {device} || test $? = 1")
    machine.run("/user-data")
    assert machine.run("systemctl", "is-active", "raftd@n3") == "active\n"
    assert "data.mdb" in machine.run("ls", "/var/lib/raftd/n3")


def test_a_node_whose_volume_is_gone_comes_back_by_itself(cluster: Cluster) -> None:
    """After the same user data as at the first boot; and the new volume is mounted at the next boot."""
    machine = cluster.machines["n3"]
    assert cluster.client("clientctl put before loss") == "OK\n"
    before = cluster.client("clientctl member list")
    machine.run("systemctl", "stop", "raftd@n3")
    machine.run("umount", "/var/lib/raftd")
    machine.write(f"/aws/{VOLUMES}", b"")
    for _ in range(2):
        machine.run("/user-data")
    (volume,) = machine.run("cat", f"/aws/{VOLUMES}").splitlines()
    assert volume.startswith(f"{SUCCESSOR} in-use")
    uuid = machine.run("blkid", "--probe", "--match-tag=UUID", "--output=value", by_id(SUCCESSOR)).strip()
    lines = machine.run("grep", "/var/lib/raftd", "/etc/fstab").splitlines()
    assert [line.split()[0] for line in lines] == [f"UUID={uuid}"]
    until(lambda: (now := cluster.client("clientctl member list")) != before and now.count(", false") == 3)
    assert cluster.client("clientctl get before") == "before\nloss\n"


def test_the_user_data_of_an_earlier_stack_still_works(cluster: Cluster) -> None:
    machine = cluster.machines["n2"]
    earlier = re.sub(r" --attach \S+", "", machine.run("cat", "/user-data"))
    machine.run("rm", f"/aws/{VOLUMES}")
    assert "is set up" in machine.run("bash", "-c", earlier)


def test_the_runbook_verifies(cluster: Cluster) -> None:
    """The commands of "Verify"."""
    assert cluster.client("clientctl put hello world") == "OK\n"
    assert cluster.client("clientctl get hello") == "hello\nworld\n"
    until(lambda: "3 of 3 voters are healthy" in cluster.client("clientctl doctor || true"))


def test_a_proxy_and_the_leader_are_killed(cluster: Cluster) -> None:
    """Through nginx and with TLS on every connection, each put is applied once."""
    with writing(cluster.machines["client"], PROXY, *FILES):
        for instance in ("1", "2"):
            kill(cluster.machines["p1"], f"proxyd@{instance}")
        status = {name: cluster.machines[name].run("systemctl", "status", f"raftd@{name}") for name in NODES}
        (leader,) = (name for name, text in status.items() if "leader, term" in text)
        kill(cluster.machines[leader], f"raftd@{leader}")


def kill(machine: Machine, unit: str) -> None:
    """Kill a service and wait until it has been restarted."""
    machine.run("systemctl", "kill", "--signal=SIGKILL", unit)
    machine.run("systemctl", "restart", unit)


def until_reloaded(machine: Machine, services: int) -> None:
    """Wait until this many services have loaded new certificates, which `systemctl reload` does not."""

    def reloads() -> int:
        machine.run("journalctl", "--sync")
        said = machine.run("journalctl", "--output=cat", "RAFTD_EVENT=certificates reloaded")
        return said.count("/etc/raftd/tls/server.crt")

    until(lambda: reloads() == services)


def test_renewed_certificates_arrive_without_a_restart(cluster: Cluster) -> None:
    before = pids(cluster)
    client = cluster.machines["client"]
    client.run("systemctl", "start", "raftd-certificates")
    renewed = subprocess.check_output(client.argv("tar", "-C", "/aws", "-c", "secrets"))
    subprocess.run(["tar", "-x", "-C", cluster.home / "aws"], input=renewed, check=True)
    assert "raftd-renewal" not in client.run("ls", "/run")
    for name, units in UNITS.items():
        cluster.publish(name)
        machine = cluster.machines[name]
        machine.run("systemctl", "start", "raftd-certificates")
        until_reloaded(machine, len([unit for unit in units if unit != "nginx"]))
    assert pids(cluster) == before
    assert cluster.client("clientctl get hello") == "hello\nworld\n"


def test_half_a_secret_changes_nothing(cluster: Cluster) -> None:
    machine = cluster.machines["client"]
    before = machine.run("ls", "-lR", "/etc/raftd")
    machine.write("/aws/secrets/raftd/client", b"no archive")
    with pytest.raises(AssertionError, match="not in gzip format"):
        machine.run("/opt/raftd-release/deploy/ec2/certificates.sh", "fetch", "raftd/client")
    assert machine.run("ls", "-lR", "/etc/raftd") == before


def test_an_upgrade_loses_no_request(cluster: Cluster, releases: Releases) -> None:
    cluster.upload(releases.next)
    cluster.publish(*LOGICAL)
    with writing(cluster.machines["client"], PROXY, *FILES):
        said = cluster.command(str(DEPLOY / "ec2" / "upgrade.sh"), "five")
    assert said.endswith("upgrade.sh: five is upgraded\n")
    for name, units in UNITS.items():
        for unit in units:
            if unit != "nginx":
                status = cluster.machines[name].run("systemctl", "status", "--full", unit)
                assert "/opt/raftd/releases/0.1.1-" in status
    assert cluster.client("clientctl --version") == "clientctl 0.1.1\n"
