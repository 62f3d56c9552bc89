"""The EC2 guide, on machines in the place of the template's instances: their user data, the printed line, and
the data of a stack of 0.3.0. The tests share the machines, and depend on their order."""

import lzma
import os
import random
import re
import shutil
import stat

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.commands import call
from tests.e2e.machines.fleet import each
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import ADDRESSES, FIVE, Site
from tests.repository.deploy.stack import created, needs_aws
from tests.support.programs import TESTS

pytestmark = [*ON_MACHINES, needs_aws, pytest.mark.filterwarnings("ignore:.*(Moto|moto).*")]

VOLUME_BYTES = 1 << 30
NOISE = random.Random(0).randbytes(1 << 20)
"""How a new encrypted volume begins."""
BY_ID = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"
CHECKERS = ("blkid", "dumpe2fs")
"""Each fails on the kind of data that only it would find."""
CURL = "#!/bin/sh\ncat >/root/signal\n"


@pytest.fixture(scope="module")
def stack():
    with created("none") as made:
        return made, made.user_data()


@pytest.fixture(scope="module")
def site(fleet, images):
    made = Site(fleet, images, images.present(), installer=images.present().installer)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    return made


def first_boot(machine, user_data, device):
    """Attach a volume beside the root volume, run the user data, and return what it tells the stack."""
    os.mknod(machine.path("/dev/nvme1n1"), stat.S_IFBLK | 0o600, os.stat(device).st_rdev)
    machine.shell(
        f"mkdir -p /dev/disk/by-id && ln -s ../../nvme1n1 {BY_ID}vol0f && ln -s ../../nvme1n1 {BY_ID}vol0f_1"
    )
    machine.shell(f"touch {BY_ID}vol0a {BY_ID}vol0a-part1")
    machine.write("/usr/local/bin/curl", CURL, 0o755)
    machine.write("/root/user-data", user_data, 0o755)
    machine.attempt("/root/user-data; rm /usr/local/bin/curl")
    return machine.shell("cat /root/signal")


def with_data(device, tmp_path):
    (tmp_path / "kept").write_text("data")
    call("mkfs.ext4", "-q", "-b", "4096", "-L", "raftd", "-d", tmp_path, device)


@pytest.mark.parametrize("content", ["intact", "no superblock", "swap", "another ext4", *CHECKERS])
def test_a_volume_with_data_is_never_formatted(fleet, stack, tmp_path, content):
    file, device = fleet.disk(NOISE, VOLUME_BYTES)
    call("mkswap", device) if content in ("swap", "blkid") else with_data(device, tmp_path)
    if content in ("no superblock", "dumpe2fs"):
        call("dd", f"of={file}", "conv=notrunc", stdin=NOISE[:4096])
    elif content == "another ext4":
        call("e2label", device, "other")
    (machine := fleet.create("replacement", "10.0.1.99")).boot()
    if content in CHECKERS:
        machine.write(f"/usr/local/sbin/{content}", "#!/bin/sh\nexit 4", 0o755)
    before = call("sha256sum", file)
    signal = first_boot(machine, stack[1], device)
    if content == "intact":
        assert ("SUCCESS" in signal, machine.shell("cat /var/lib/raftd/kept")) == (True, "data")
    else:
        assert ("FAILURE" in signal, "not formatted" in signal, call("sha256sum", file)) == (
            True,
            True,
            before,
        )
    machine.halt()


def test_the_printed_line_and_a_delivery_put_the_data_on_the_volumes(site, fleet, stack):
    made, user_data = stack
    signals = each(lambda name: first_boot(site[name], user_data, fleet.disk(NOISE, VOLUME_BYTES)[1]), NODES)
    assert ["SUCCESS" in it for it in signals] == [True] * 3, signals
    # These machines have one subnet, and no S3.
    line = re.sub(r"10\.0\.\d\.", "10.0.1.", re.sub(r"s3://\S+", "/var/lib/raftd-backup", made.setup))
    for name, instance in made.instances.items():
        line = line.replace(instance["InstanceId"], f"203.0.113.{ADDRESSES[name]}")
    site.laptop.shell(f"{line} --ssh-key ~/cluster.pem && clientctl deliver")
    site.check_that_all_is_well()
    for name in NODES:
        assert (
            site[name].shell(f"findmnt --noheadings --output FSTYPE --target /var/lib/raftd/{name}")
            == "ext4\n"
        )


def test_the_data_of_a_former_stack_moves_in(site):
    with lzma.open(TESTS / "releases/3ceb9a83-stack.db.xz") as snapshot:
        shutil.copyfileobj(snapshot, file := site.laptop.path("/checkout/stack.db").open("wb"))
        file.close()
    site.laptop.shell("clientctl restore stack.db --yes && clientctl deliver")
    clientctl = "clientctl --dir certs"
    assert site.laptop.shell(f"{clientctl} get --prefix --print-value-only shop/") == "one\ntwo\n"
    assert site.laptop.shell(f"{clientctl} user list").split() == ["app", "client", "root", "shop"]
    assert site["app"].shell("clientctl --user shop:secret get --print-value-only shop/1") == "one\n"
    assert "permission denied" in site["app"].attempt("clientctl get shop/1").stderr
    site["app"].shell("clientctl put app/greeting hello")
    site.check_that_all_is_well()
