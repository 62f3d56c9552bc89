"""An EC2 stack of an earlier release is upgraded while a stock client writes. It keeps its template and its
secrets."""

import pytest

from clientctl.tools.machines.raftd_python import nginx
from tests.e2e.machines import fleet as fleets
from tests.e2e.machines.cloud import LOGICAL, serving
from tests.e2e.machines.ec2 import (
    GUIDE,
    ON_EC2,
    boot_operator,
    check_that_all_is_well,
    is_auth_on,
    launch_by_the_guide,
    upgrade,
)
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import follow
from tests.repository.deploy.stack import created
from tests.support.programs import FIRST

pytestmark = ON_EC2

OWN_SETTING = 'log-level = "info"  # by hand'
UNIT_NAMES = "systemctl list-units --plain --no-legend 'raftd*' 'proxyd*' 'nginx*' | cut -d' ' -f1"
PORTS = "ss -Hltn | awk '{print $4}' | sort"


@pytest.fixture(scope="module")
def earlier(images):
    return images.of_commit(FIRST)


@pytest.fixture(scope="module")
def fleet(images, earlier):
    with fleets.fleet(images.debian) as made:
        yield made


@pytest.fixture(scope="module")
def cloud(fleet, images, earlier):
    template = earlier.layer / f"releases/{earlier.name}/deploy/cloudformation.yaml"
    with (
        created("raftd", template) as stack,
        serving(fleet, stack, (earlier, images.present())) as made,
    ):
        yield made


@pytest.fixture(scope="module")
def operator(fleet, cloud, earlier):
    machine = boot_operator(cloud, earlier.name)
    launch_by_the_guide(cloud, machine, earlier.name)
    check_that_all_is_well(fleet)
    return machine


def units_and_ports(fleet):
    fleet.machines["client"].wait_for(PORTS, ":6381")  # systemd does not wait for the backup's port
    return {name: fleet.machines[name].shell(f"{UNIT_NAMES}; {PORTS}").split() for name in LOGICAL}


def test_the_upgrade_brings_new_settings_and_keeps_the_rest(fleet, operator, images, tmp_path):
    n1, p1 = fleet.machines["n1"], fleet.machines["p1"]
    n1.shell(f"echo '{OWN_SETTING}' >>/etc/raftd/n1.toml")
    p1.shell(f"echo '{OWN_SETTING}' | tee -a /etc/raftd/proxyd*.toml")
    before = units_and_ports(fleet), n1.shell("cat /etc/raftd/n1.toml")
    load = Load(fleet.machines["client"], tmp_path, "load/", "stock_writer.py")
    load.start()
    try:
        upgrade(fleet, operator, images.present())
        # After a reload, a former worker could still cut its connections.
        p1.wait_for("systemctl status nginx | grep -c 'is shutting down'", "0")
        load.check()
    finally:
        load.stop()
    assert (units_and_ports(fleet), n1.shell("cat /etc/raftd/n1.toml")) == before
    assert p1.shell("cat /etc/nginx/nginx.conf") == nginx.configuration("0.0.0.0:2379", 2, nginx.SYSTEM_NGINX)
    assert p1.shell("cat /etc/raftd/proxyd-?.toml").count(OWN_SETTING) == 2
    assert "nginx.service" in p1.shown("proxyd@1", "After").split()
    assert not is_auth_on(fleet)
    check_that_all_is_well(fleet)


def test_lost_instances_return_as_they_were(fleet, cloud, operator):
    before, lost = units_and_ports(fleet), ("n2", "p1", "client")
    for name in lost:
        cloud.terminate(name)
    cloud.launch(*lost)
    check_that_all_is_well(fleet)
    assert units_and_ports(fleet) == before
    assert not is_auth_on(fleet)


def test_the_guide_turns_authentication_on(fleet, operator):
    follow(fleet, GUIDE["Users"])
    assert is_auth_on(fleet)
    check_that_all_is_well(fleet)
    # upgrade.sh asks with this certificate.
    own = "--cert /etc/raftd/tls/client.crt --key /etc/raftd/tls/client.key"
    fleet.machines["p1"].shell(f"clientctl {own} --timeout 5m endpoint caught-up --cluster")
