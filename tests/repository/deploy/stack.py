"""The CloudFormation template, parsed, and stacks that are created from it on moto, an in-memory AWS.

moto supports only a part of CloudFormation: auto-scaling groups, subnets, ingress rules and volumes. It
ignores the security groups of an instance, egress rules, disk types, metadata options and policies, so the
tests check these in the template itself.
"""

import base64
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

DEPLOY = Path(__file__).parents[3] / "deploy"
TEMPLATE = DEPLOY / "cloudformation.yaml"
REGION = "eu-central-1"
ZONES = tuple(f"{REGION}{letter}" for letter in "abc")
IMAGE = "ami-0123456789abcdef0"

needs_aws = pytest.mark.needs("moto", "cfnlint")


def template() -> Mapping[str, Any]:
    """The parsed template, with short forms (`!Ref X`) expanded (`{"Ref": "X"}`)."""
    from cfnlint.decode import decode

    document, problems = decode(str(TEMPLATE))
    assert not problems
    # Converts cfn-lint's own types to dicts and lists.
    plain: Mapping[str, Any] = json.loads(json.dumps(document))
    return plain


class Stack:
    """A created stack. `cloudformation` and `ec2` are boto3 clients of moto, which may hold other stacks
    too."""

    def __init__(self, name: str, cloudformation: Any, ec2: Any, autoscaling: Any) -> None:
        self.name = name
        self.cloudformation = cloudformation
        self.ec2 = ec2
        self.autoscaling = autoscaling
        self._own = [{"Name": "tag:aws:cloudformation:stack-name", "Values": [name]}]

    def answers(self) -> dict[str, Any]:
        """Descriptions of the stack, by operation of the AWS CLI."""
        return {
            "describe-stacks": self.cloudformation.describe_stacks(StackName=self.name),
            "describe-stack-resources": self.cloudformation.describe_stack_resources(StackName=self.name),
            "describe-auto-scaling-groups": self.autoscaling.describe_auto_scaling_groups(),
        }

    def instances(self) -> dict[str, Any]:
        """Its instances, by logical name."""
        groups = {it.get("PhysicalResourceId"): it.get("LogicalResourceId") for it in self._resources()}
        found = {}
        for group in self.autoscaling.describe_auto_scaling_groups()["AutoScalingGroups"]:
            if logical := groups.get(group["AutoScalingGroupName"]):
                [instance] = group["Instances"]
                [reservation] = self.ec2.describe_instances(InstanceIds=[instance["InstanceId"]])[
                    "Reservations"
                ]
                found[logical] = reservation["Instances"][0] | {"Launched": self._launch_data(group)}
        return found

    def address(self, instance: Mapping[str, Any]) -> tuple[str, str]:
        """The address and zone of the interface in the instance's launch template, which moto ignores."""
        [wanted] = instance["Launched"]["NetworkInterfaces"]
        answer = self.ec2.describe_network_interfaces(NetworkInterfaceIds=[wanted["NetworkInterfaceId"]])
        [interface] = answer["NetworkInterfaces"]
        assert interface["AvailabilityZone"] == instance["Placement"]["AvailabilityZone"]
        return interface["PrivateIpAddress"], interface["AvailabilityZone"]

    def _resources(self) -> list[Any]:
        return self.cloudformation.describe_stack_resources(StackName=self.name)["StackResources"]

    def _launch_data(self, group: Mapping[str, Any]) -> Any:
        identity = group["LaunchTemplate"]["LaunchTemplateId"]
        [version] = self.ec2.describe_launch_template_versions(LaunchTemplateId=identity)[
            "LaunchTemplateVersions"
        ]
        return version["LaunchTemplateData"]

    def data_volumes(self) -> dict[str, Any]:
        volumes = self.ec2.describe_volumes(Filters=self._own)["Volumes"]
        return {_logical_name(each): each for each in volumes}

    def user_data(self, instance: Mapping[str, Any]) -> str:
        """The user data of an instance, decoded: the script of its first boot."""
        return base64.b64decode(instance["Launched"]["UserData"]).decode()

    def rules(self) -> set[tuple[str, int, int, str]]:
        """Allowed connections: (source group, first port, last port, destination group), by logical name."""
        groups = {
            each["GroupId"]: each
            for each in self.ec2.describe_security_groups(Filters=self._own)["SecurityGroups"]
        }
        found = set()
        for group in groups.values():
            for rule in group["IpPermissions"]:
                assert rule["IpProtocol"] == "tcp"
                assert not rule["IpRanges"] + rule["Ipv6Ranges"] + rule["PrefixListIds"]
                for source in rule["UserIdGroupPairs"]:
                    sender = _logical_name(groups[source["GroupId"]])
                    found.add((sender, rule["FromPort"], rule["ToPort"], _logical_name(group)))
        return found


@contextmanager
def created(name: str, file: Path = TEMPLATE, /, **parameters: str) -> Iterator[Stack]:
    """Create a stack with these parameters on moto."""
    import boto3
    from moto import mock_aws

    zones = {f"Zone{number}": zone for number, zone in enumerate(ZONES, 1)}
    given = {**zones, "Ami": IMAGE, "Bucket": "a-bucket", **parameters}
    with pytest.MonkeyPatch.context() as environment, mock_aws():
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            environment.setenv(variable, "of-nobody")
        cloudformation = boto3.client("cloudformation", REGION)
        cloudformation.create_stack(
            StackName=name,
            TemplateBody=file.read_text(),
            Capabilities=["CAPABILITY_IAM"],
            Parameters=[{"ParameterKey": key, "ParameterValue": value} for key, value in given.items()],
        )
        [stack] = cloudformation.describe_stacks(StackName=name)["Stacks"]
        assert stack["StackStatus"] == "CREATE_COMPLETE"
        yield Stack(name, cloudformation, boto3.client("ec2", REGION), boto3.client("autoscaling", REGION))


def _logical_name(resource: Mapping[str, Any]) -> str:
    tags = {tag["Key"]: tag["Value"] for tag in resource["Tags"]}
    return str(tags["aws:cloudformation:logical-id"])
