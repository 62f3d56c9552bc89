"""The CloudFormation template, parsed, and a stack that is created from it on moto, an in-memory AWS.

moto ignores disk types, metadata options and policies, so the tests check these in the template itself.
"""

import base64
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

DEPLOY = Path(__file__).parents[3] / "deploy"
TEMPLATE = DEPLOY / "cloudformation.yaml"
REGION = "eu-central-1"
ZONES = tuple(f"{REGION}{letter}" for letter in "abc")

needs_aws = pytest.mark.needs("moto", "cfnlint")


def template(path: Path = TEMPLATE) -> Mapping[str, Any]:
    """The parsed template, with short forms (`!Ref X`) expanded (`{"Ref": "X"}`)."""
    from cfnlint.decode import decode

    document, problems = decode(str(path))
    assert not problems
    # Converts cfn-lint's own types to dicts and lists.
    plain: Mapping[str, Any] = json.loads(json.dumps(document))
    return plain


class Stack(NamedTuple):
    setup: str
    """Its output."""
    instances: dict[str, Any]
    """By the names of the machines."""
    ec2: Any

    def user_data(self) -> str:
        """The script of a node's first boot."""
        templates = self.ec2.describe_launch_templates()["LaunchTemplates"]
        versions = (
            self.ec2.describe_launch_template_versions(LaunchTemplateId=it["LaunchTemplateId"])
            for it in templates
        )
        data = (it["LaunchTemplateVersions"][0]["LaunchTemplateData"] for it in versions)
        (script,) = (it["UserData"] for it in data if "UserData" in it)
        # moto has no wait conditions, so it does not fill in their address.
        return base64.b64decode(script).decode().replace("${Signal}", "https://signal.invalid")

    def rules(self) -> set[tuple[str, int, int]]:
        """Return who may reach which ports; "group" stands for the machines."""
        groups = self.ec2.describe_security_groups()["SecurityGroups"]
        (group,) = (it for it in groups if it["GroupName"] != "default")
        return {
            (source, rule["FromPort"], rule["ToPort"])
            for rule in group["IpPermissions"]
            for source in (
                *(it["CidrIp"] for it in rule["IpRanges"]),
                *("group" for _ in rule["UserIdGroupPairs"]),
            )
        }


def _for_moto() -> Mapping[str, Any]:
    """moto does not take an instance's image from its launch template, and gives it no public address."""
    document = json.loads(json.dumps(template()).replace('PublicIp"', 'PrivateIp"'))
    for resource in document["Resources"].values():
        if resource["Type"] == "AWS::EC2::Instance":
            resource["Properties"]["ImageId"] = {"Ref": "Image"}
    return document


@contextmanager
def created(ssh_from: str) -> Iterator[Stack]:
    import boto3
    from moto import mock_aws

    with pytest.MonkeyPatch.context() as environment, mock_aws():
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            environment.setenv(variable, "of-nobody")
        cloudformation, ec2 = boto3.client("cloudformation", REGION), boto3.client("ec2", REGION)
        ec2.create_key_pair(KeyName="cluster")
        given = {f"Zone{number}": zone for number, zone in enumerate(ZONES, 1)}
        given |= {
            "Image": ec2.describe_images()["Images"][0]["ImageId"],
            "KeyName": "cluster",
            "SshFrom": ssh_from,
        }
        cloudformation.create_stack(
            StackName="raftd",
            TemplateBody=json.dumps(_for_moto()),
            Capabilities=["CAPABILITY_IAM"],
            Parameters=[{"ParameterKey": key, "ParameterValue": value} for key, value in given.items()],
        )
        [stack] = cloudformation.describe_stacks(StackName="raftd")["Stacks"]
        assert stack["StackStatus"] == "CREATE_COMPLETE"
        instances = (it for each in ec2.describe_instances()["Reservations"] for it in each["Instances"])
        named = {
            tag["Value"].removeprefix("raftd-"): it
            for it in instances
            for tag in it["Tags"]
            if tag["Key"] == "Name"
        }
        yield Stack(stack["Outputs"][0]["OutputValue"], named, ec2)
