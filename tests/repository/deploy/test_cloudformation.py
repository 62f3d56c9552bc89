"""The CloudFormation template: functions, instances, allowed connections, volumes, and safe updates."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.repository.deploy.stack import (
    DEPLOY,
    IMAGE,
    REGION,
    TEMPLATE,
    ZONES,
    Stack,
    created,
    needs_aws,
    template,
)

pytestmark = [
    needs_aws,
    pytest.mark.filterwarnings("ignore:Tried to parse:UserWarning"),
]

NODES = ("Node1", "Node2", "Node3")
ALL = (*NODES, "Proxy1", "Proxy2", "Client")

LOGIC = {"Fn::And", "Fn::Equals", "Fn::Not", "Fn::Or", "Ref"}
RULE_FUNCTIONS = {
    *LOGIC,
    *(
        "Fn::Contains",
        "Fn::EachMemberEquals",
        "Fn::EachMemberIn",
        "Fn::RefAll",
        "Fn::ValueOf",
        "Fn::ValueOfAll",
    ),
}
VALUES = {
    *(
        "Ref",
        "Fn::Base64",
        "Fn::Cidr",
        "Fn::FindInMap",
        "Fn::GetAtt",
        "Fn::GetAZs",
        "Fn::If",
        "Fn::ImportValue",
    ),
    *("Fn::Join", "Fn::Select", "Fn::Split", "Fn::Sub"),
}
ALLOWED_FUNCTIONS = {
    "Rules": RULE_FUNCTIONS,
    "Conditions": {*LOGIC, "Condition", "Fn::FindInMap", "Fn::Join", "Fn::Select", "Fn::Split", "Fn::Sub"},
    "Resources": VALUES,
    "Outputs": VALUES,
}
"""Intrinsic functions that CloudFormation accepts in each section; none in the others. cfn-lint does not
check this for Rules."""


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with created("six", SecondProxy="yes", DataVolumeGiB="50") as stack:
        yield stack


@pytest.fixture(scope="module")
def resources() -> Mapping[str, Any]:
    found: Mapping[str, Any] = template()["Resources"]
    return found


def of_type(resources: Mapping[str, Any], kind: str) -> dict[str, Any]:
    return {name: each for name, each in resources.items() if each["Type"] == kind}


def test_linted() -> None:
    program = Path(sys.executable).with_name("cfn-lint")
    command = [str(program), "--regions", "us-east-1", REGION, "--", str(TEMPLATE)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def functions(part: object) -> Iterator[tuple[str, object]]:
    """Each intrinsic function in a part of the template, with its argument."""
    if isinstance(part, dict):
        for key, value in part.items():
            if key == "Ref" or key.startswith("Fn::"):
                yield key, value
            yield from functions(value)
    elif isinstance(part, list):
        for each in part:
            yield from functions(each)


def test_every_section_uses_only_functions_that_it_allows() -> None:
    document = template()
    for section, content in document.items():
        used = {name for name, _ in functions(content)}
        assert used <= ALLOWED_FUNCTIONS.get(section, set()), section
    # Rules are evaluated before there are resources.
    referenced = {argument for name, argument in functions(document["Rules"]) if name == "Ref"}
    assert referenced
    assert referenced <= set(document["Parameters"])


def test_nothing_is_looked_up_again_at_an_update() -> None:
    """CloudFormation resolves SSM parameters at each update: a newer image would replace all instances."""
    document = template()
    for name, parameter in document["Parameters"].items():
        assert not parameter["Type"].startswith("AWS::SSM::"), name
    assert "{{resolve:" not in TEMPLATE.read_text()


def test_a_second_proxy_changes_no_other_resource_but_the_client(resources: Mapping[str, Any]) -> None:
    """It can be added by an update that leaves nodes and the first proxy alone."""
    added = {name for name, each in resources.items() if each.get("Condition") == "HasSecondProxy"}
    assert "Proxy2" in added
    for name in resources.keys() - added - {"ClientTemplate"}:
        text = json.dumps(resources[name])
        assert not [word for word in (*added, "SecondProxy") if word in text], name


def test_instances_and_their_addresses(stack: Stack) -> None:
    a, b, c = ZONES
    assert {name: stack.address(each) for name, each in stack.instances().items()} == {
        "Node1": ("10.80.1.11", a),
        "Node2": ("10.80.2.12", b),
        "Node3": ("10.80.3.13", c),
        "Proxy1": ("10.80.1.21", a),
        "Proxy2": ("10.80.2.22", b),
        "Client": ("10.80.1.31", a),
    }
    for each in stack.instances().values():
        assert each["InstanceType"] == "m7g.large"
        assert each["Launched"]["ImageId"] == IMAGE


def test_five_without_a_second_proxy() -> None:
    with created("five", AddressPrefix="172.16", InstanceType="c7g.xlarge") as stack:
        instances = stack.instances()
        assert set(instances) == set(ALL) - {"Proxy2"}
        assert stack.address(instances["Node3"])[0] == "172.16.3.13"
        assert instances["Node3"]["InstanceType"] == "c7g.xlarge"
        assert "--proxies 172.16.1.21:2379\n" in stack.user_data(instances["Client"])


def test_an_update_does_not_turn_authentication_on(stack: Stack) -> None:
    assert "auth" not in stack.user_data(stack.instances()["Client"]).lower()


def test_who_may_talk_to_whom(stack: Stack, resources: Mapping[str, Any]) -> None:
    allowed = {
        ("ClientGroup", 2379, 2379, "ProxyGroup"),
        ("ProxyGroup", 2379, 2379, "NodeGroup"),
        ("NodeGroup", 2379, 2380, "NodeGroup"),
    }
    assert stack.rules() == allowed
    # Rules for outgoing connections allow the same, and HTTPS.
    outgoing = of_type(resources, "AWS::EC2::SecurityGroupEgress").values()
    assert {
        (
            rule["Properties"]["GroupId"]["Fn::GetAtt"][0],
            rule["Properties"]["FromPort"],
            rule["Properties"]["ToPort"],
            rule["Properties"]["DestinationSecurityGroupId"]["Fn::GetAtt"][0],
        )
        for rule in outgoing
    } == allowed
    for group in of_type(resources, "AWS::EC2::SecurityGroup").values():
        assert "SecurityGroupIngress" not in group["Properties"]
        [rule] = group["Properties"]["SecurityGroupEgress"]
        assert (rule["IpProtocol"], rule["FromPort"], rule["ToPort"]) == ("tcp", 443, 443)


def test_each_instance_is_closed(resources: Mapping[str, Any]) -> None:
    """IMDSv2 only, no key pair, no public address, encrypted disks, and one group."""
    assert set(of_type(resources, "AWS::AutoScaling::AutoScalingGroup")) == set(ALL)
    for name in ALL:
        properties = resources[f"{name}Template"]["Properties"]["LaunchTemplateData"]
        assert properties["MetadataOptions"]["HttpTokens"] == "required"
        assert "KeyName" not in properties
        interface = {"DeviceIndex": 0, "NetworkInterfaceId": {"Ref": f"{name}Interface"}}
        assert properties["NetworkInterfaces"] == [interface]
        [group] = resources[f"{name}Interface"]["Properties"]["GroupSet"]
        assert group == {"Fn::GetAtt": [f"{name.rstrip('123')}Group", "GroupId"]}
        for disk in properties["BlockDeviceMappings"]:
            assert disk["Ebs"]["Encrypted"]
            assert disk["Ebs"]["KmsKeyId"] == "alias/aws/ebs", "Auto Scaling may use no other key"
            # EC2 replaces a root volume only with one that is at least as large; Amazon Linux's has 8 GiB.
            assert disk["Ebs"]["VolumeSize"] == ({"Ref": "ClientVolumeGiB"} if name == "Client" else 8)
    for subnet in of_type(resources, "AWS::EC2::Subnet").values():
        assert "MapPublicIpOnLaunch" not in subnet["Properties"]


def test_data_volumes(stack: Stack, resources: Mapping[str, Any]) -> None:
    """Each node has one in its zone, which is kept when the instance or the stack is deleted."""
    instances = stack.instances()
    volumes = stack.data_volumes()
    assert set(volumes) == {f"{node}Volume" for node in NODES}
    for node in NODES:
        volume = volumes[f"{node}Volume"]
        assert volume["Size"] == 50
        assert volume["AvailabilityZone"] == instances[node]["Placement"]["AvailabilityZone"]
        name = node.replace("Node", "n")
        wanted = f"--volume {volume['VolumeId']} --attach six-{name},{volume['AvailabilityZone']},50"
        assert wanted in stack.user_data(instances[node])
        assert ("--priority 1" in stack.user_data(instances[node])) is (node == "Node1")
        # The tag by which its policy lets the instance attach the volume.
        for tagged in (node, f"{node}Volume"):
            tags = {it["Key"]: it["Value"] for it in resources[tagged]["Properties"]["Tags"]}
            assert tags["raftd-owner"] == {"Fn::Sub": f"${{AWS::StackName}}-{name}"}
        declared = resources[f"{node}Volume"]
        assert declared["DeletionPolicy"] == "RetainExceptOnCreate"
        assert declared["UpdateReplacePolicy"] == "Retain"
        assert declared["Properties"]["VolumeType"] == "gp3"
        assert declared["Properties"]["Encrypted"]
        assert declared["Properties"]["KmsKeyId"]["Fn::If"][1:] == [
            {"Ref": "DataVolumeKey"},
            {"Ref": "AWS::NoValue"},
        ]


def test_a_terminated_instance_comes_back_with_its_address_and_volume(stack: Stack) -> None:
    for name, before in stack.instances().items():
        stack.autoscaling.terminate_instance_in_auto_scaling_group(
            InstanceId=before["InstanceId"], ShouldDecrementDesiredCapacity=False
        )
        after = stack.instances()[name]
        assert after["InstanceId"] != before["InstanceId"]
        assert (stack.address(after), stack.user_data(after)) == (
            stack.address(before),
            stack.user_data(before),
        )


def test_an_update_may_not_touch_nodes(resources: Mapping[str, Any]) -> None:
    """It would replace or stop all of them at once. Volumes may only grow."""
    allow, fixed, kept = json.loads((DEPLOY / "ec2" / "stack-policy.json").read_text())["Statement"]
    assert (allow["Effect"], fixed["Effect"], kept["Effect"]) == ("Allow", "Deny", "Deny")
    assert (fixed["Action"], kept["Action"]) == ("Update:*", ["Update:Replace", "Update:Delete"])
    for statement, parts in ((fixed, ("Interface",)), (kept, ("", "Volume"))):
        wanted = {f"{node}{part}" for node in NODES for part in parts}
        assert wanted <= set(resources)
        assert {each.removeprefix("LogicalResourceId/") for each in statement["Resource"]} == wanted
    assert not [name for name in ALL if "UpdatePolicy" in resources[name]]


def test_only_the_client_may_renew_and_only_if_asked_to(resources: Mapping[str, Any]) -> None:
    roles = of_type(resources, "AWS::IAM::Role")
    assert [name for name, role in roles.items() if "RenewalPolicy" in json.dumps(role)] == ["ClientRole"]
    assert resources["RenewalPolicy"]["Condition"] == "RenewsCertificates"


def statements(resources, policy):
    return resources[policy]["Properties"]["PolicyDocument"]["Statement"]


def test_parameters_and_the_authorities_are_protected(resources):
    for name in ALL:
        assert {"Ref": "InstancePolicy"} in resources[f"{name}Role"]["Properties"]["ManagedPolicyArns"]
    denial = {"Effect": "Deny", "Action": ["ssm:GetParameter", "ssm:GetParameters"], "Resource": "*"}
    assert denial in statements(resources, "InstancePolicy")
    (denial,) = (it for it in statements(resources, "RenewalPolicy") if it["Effect"] == "Deny")
    assert denial["Action"] == "secretsmanager:PutSecretValue"
    assert denial["Resource"]["Fn::Sub"].endswith(":secret:${SecretPrefix}/authorities-??????")


def test_a_restored_snapshot_can_travel_from_the_client_to_the_nodes(resources):
    (reading,), (_, writing) = statements(resources, "RestorePolicy"), statements(resources, "BackupPolicy")
    assert reading["Action"] == "s3:GetObject"
    assert reading["Resource"]["Fn::Sub"].endswith("${BackupBucket}/restore/*")
    assert reading["Resource"] in writing["Resource"]
    for name in NODES:
        assert {"Ref": "RestorePolicy"} in resources[f"{name}Role"]["Properties"]["ManagedPolicyArns"]


def test_the_client_has_space_to_verify_the_backup():
    parameters = template()["Parameters"]
    assert parameters["ClientVolumeGiB"]["Default"] == 2 * parameters["DataVolumeGiB"]["Default"]


def test_each_instance_reads_its_own_secret_only(stack: Stack, resources: Mapping[str, Any]) -> None:
    [secrets] = [
        each
        for each in statements(resources, "InstancePolicy")
        if each["Action"] == "secretsmanager:GetSecretValue"
    ]
    assert secrets["Resource"]["Fn::Sub"].endswith(
        ":secret:${SecretPrefix}/${!aws:PrincipalTag/raftd-name}-??????"
    )
    instances = stack.instances()
    for logical in ALL:
        [tag] = resources[f"{logical}Role"]["Properties"]["Tags"]
        assert tag["Key"] == "raftd-name"
        assert f"--name {tag['Value']} " in stack.user_data(instances[logical])
        assert f"--secret raftd/{tag['Value']} " in stack.user_data(instances[logical])


def test_only_the_client_reaches_the_backup_and_it_cannot_delete_versions(
    stack: Stack, resources: Mapping[str, Any]
) -> None:
    bucket = resources["BackupBucket"]
    assert bucket["DeletionPolicy"] == "RetainExceptOnCreate"
    assert bucket["Properties"]["VersioningConfiguration"] == {"Status": "Enabled"}
    assert bucket["Properties"]["BucketEncryption"]
    roles = of_type(resources, "AWS::IAM::Role")
    assert [name for name, role in roles.items() if "BackupPolicy" in json.dumps(role)] == ["ClientRole"]
    listing, objects = resources["BackupPolicy"]["Properties"]["PolicyDocument"]["Statement"]
    assert {listing["Action"], *objects["Action"]} == {
        f"s3:{it}" for it in ("ListBucket", "GetObject", "PutObject", "DeleteObject", "AbortMultipartUpload")
    }
    assert "--backup s3://six-backupbucket" in stack.user_data(stack.instances()["Client"])
