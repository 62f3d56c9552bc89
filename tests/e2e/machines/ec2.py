"""What an operator does with an EC2 stack, by docs/guides/ec2.md."""

import json
import re

import pytest

from docs.generators.console import DOCS, Step, sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.cloud import LOGICAL
from tests.e2e.machines.manual import NODES, follow
from tests.repository.deploy.stack import REGION, needs_aws

ON_EC2 = [
    *ON_MACHINES,
    needs_aws,
    pytest.mark.needs("flask", "nft"),
    pytest.mark.filterwarnings("ignore:Tried to parse:UserWarning"),
]

GUIDE = sections("guides/ec2.md")
BUCKET = "a-bucket"
UNITS = {**{name: (f"raftd@{name}",) for name in NODES}, "p1": ("proxyd@1", "proxyd@2", "nginx")}
OPERATOR = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_DEFAULT_REGION": REGION}
PAGE = (DOCS / "guides/ec2.md").read_text()


def boot_operator(cloud, release):
    """Return the operator's computer, with this release as its checkout."""
    machine = cloud.machine("operator", "10.80.0.3")
    machine.environment |= OPERATOR
    machine.path("/checkout").symlink_to(f"releases/{release}")
    machine.boot()
    machine.shell("deploy/ec2/install-release.sh")
    return machine


def upload(operator, release):
    """Do the last step of `release.sh software`, whose archive is part of the image."""
    operator.shell(
        f"aws s3 cp --only-show-errors /releases/{release}.tar.gz s3://{BUCKET}/raftd/release.tar.gz"
    )


def invocations(fleet):
    return {
        unit: fleet.machines[name].shown(unit, "InvocationID") for name, it in UNITS.items() for unit in it
    }


def check_that_all_is_well(fleet):
    follow(fleet, [Step("client", "clientctl doctor", "All is well. 3 of 3 voters are healthy…")])


def launch_by_the_guide(cloud, operator, release):
    (commands,) = re.findall(r"^(aws s3 mb .+?)^```", PAGE, re.M | re.S)
    for command in commands.replace("\\\n", "").replace("BUCKET", BUCKET).strip().splitlines():
        if "release.sh software" in command:
            upload(operator, release)
        else:
            operator.shell(command)
    cloud.launch(*LOGICAL)
    assert sorted((it["UniqueId"], it["Status"]) for it in cloud.signals) == [
        (it, "SUCCESS") for it in sorted(LOGICAL)
    ]


def upgrade(fleet, operator, release):
    """Upgrade the stack, and check that all its services run the release."""
    upload(operator, release.name)
    said = operator.shell(f"/releases/{release.name}/deploy/ec2/upgrade.sh raftd")
    assert said.endswith("upgrade.sh: raftd is upgraded\n")
    (installed,) = (release.layer / "opt/raftd/releases").iterdir()
    for name, units in {**UNITS, "client": ("raftd-backup",)}.items():
        for unit in set(units) - {"nginx"}:
            assert installed.name in fleet.machines[name].run("systemctl", "status", "--full", "-n0", unit)


def is_auth_on(fleet):
    return json.loads(fleet.machines["client"].shell("clientctl auth status -w json")).get("enabled", False)
