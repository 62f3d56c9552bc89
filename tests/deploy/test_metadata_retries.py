"""On an instance, the AWS CLI must outlast a slow answer of the metadata service."""

import re

import pytest

from tests.deploy.stack import DEPLOY


@pytest.mark.parametrize(
    ("file", "start"),
    [
        ("cloudformation.yaml", "#!/bin/bash"),
        ("ec2/setup.sh", "set -Eeuo"),
        ("ec2/certificates.sh", "set -Eeuo"),
        ("ec2/upgrade.sh", "export AWS_DEFAULT_REGION"),
    ],
)
def test_each_script_sets_the_limits_before_its_first_call(file, start):
    _, *scripts = (DEPLOY / file).read_text().split(start)
    assert scripts
    for script in scripts:
        before = re.split(r"\baws ", script)[0]
        limits = dict(re.findall(r"AWS_METADATA_SERVICE_(\w+)=(\d+)", before))
        assert int(limits["TIMEOUT"]) >= 60
        assert int(limits["NUM_ATTEMPTS"]) > 1
