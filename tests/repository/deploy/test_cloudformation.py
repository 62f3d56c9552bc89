"""The CloudFormation template: cfn-lint's rules, and the stack that moto makes of it."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from clientctl.main import run
from clientctl.tools.machines.describe.description import DescriptionFile
from tests.repository.deploy.stack import DEPLOY, TEMPLATE, ZONES, created, needs_aws, template

pytestmark = [needs_aws, pytest.mark.filterwarnings("ignore:.*(Moto|moto).*")]

OPERATOR = "198.51.100.7/32"
INSIDE = {("group", 22, 22), ("group", 2379, 2380), ("group", 5379, 5379)}


def resources(kind):
    return [it for it in template()["Resources"].values() if it["Type"] == kind]


def lint(path):
    linter = Path(sys.executable).with_name("cfn-lint")
    done = subprocess.run([linter, "--include-checks=I", "--template", path], capture_output=True, text=True)
    return done.stdout + done.stderr if done.returncode else ""


def test_the_linter_finds_nothing():
    assert lint(TEMPLATE) == ""


@pytest.mark.parametrize(("ssh_from", "address"), [(OPERATOR, "PrivateIpAddress"), ("none", "InstanceId")])
def test_the_printed_line_describes_the_instances(tmp_path, ssh_from, address):
    with created(ssh_from) as stack:
        assert stack.rules() == INSIDE | ({(OPERATOR, 22, 22)} if ssh_from == OPERATOR else set())
    assert run([*shlex.split(stack.setup)[1:], f"--dir={tmp_path}/certs"]) == 0
    machines = DescriptionFile(tmp_path / "certs").description().machines
    assert {it.name: (*it.hosts, it.ssh) for it in machines} == {
        name: (it["PrivateIpAddress"], f"ubuntu@{it[address]}") for name, it in stack.instances.items()
    }
    assert [stack.instances[it]["Placement"]["AvailabilityZone"] for it in ("n1", "n2", "n3")] == list(ZONES)


@pytest.mark.parametrize("network", ["0.0.0.0/0", "198.0.0.0/8", ""])
def test_ssh_cannot_be_opened_to_the_world(network):
    assert not re.fullmatch(template()["Parameters"]["SshFrom"]["AllowedPattern"], network)


def test_all_disks_are_encrypted_and_the_data_outlives_the_stack():
    volumes, templates = resources("AWS::EC2::Volume"), resources("AWS::EC2::LaunchTemplate")
    roots = [it["Properties"]["LaunchTemplateData"]["BlockDeviceMappings"][0]["Ebs"] for it in templates]
    assert [it["Encrypted"] for it in (*roots, *(volume["Properties"] for volume in volumes))] == [True] * 5
    for kept in (*volumes, *resources("AWS::S3::Bucket")):
        assert (kept["DeletionPolicy"], kept["UpdateReplacePolicy"]) == ("RetainExceptOnCreate", "Retain")


def test_the_guide_gives_each_parameter_that_has_no_default():
    guide = (DEPLOY.parent / "docs/guides/ec2.md").read_text()
    (flags,) = re.findall(r"(?s)--parameter-overrides (Zone1.*?[^\\])\n", guide)
    required = {name for name, it in template()["Parameters"].items() if "Default" not in it}
    assert set(re.findall(r"(\w+)=", flags)) == required


@pytest.mark.parametrize("resource", ["Node1", "Proxy", "Client", "Volume1"])
def test_the_guides_renaming_changes_one_resource_and_leaves_a_valid_template(tmp_path, resource):
    guide = (DEPLOY.parent / "docs/guides/ec2.md").read_text()
    (tmp_path / "deploy").mkdir()
    edited = TEMPLATE.copy_into(tmp_path / "deploy")
    subprocess.run(
        re.search(r"perl .*", guide)[0].replace("Node1", resource), shell=True, cwd=tmp_path, check=True
    )
    assert template(edited)["Resources"].keys() ^ template()["Resources"].keys() == {resource, f"{resource}b"}
    assert lint(edited) == ""
