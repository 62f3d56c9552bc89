"""The container files use only options that the programs know. No image is built: that needs a registry."""

import re
from pathlib import Path

import pytest
import yaml

from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import Answered, load
from tests.deploy.stack import DEPLOY

IMAGE = (DEPLOY / "container" / "Containerfile").read_text()
SERVICES = yaml.safe_load((DEPLOY / "container" / "compose.yaml").read_text())["services"]
OF_IMAGE = dict(re.findall(r"\b((?:RAFTD|PROXYD)_\w+)=(\S+)", IMAGE))
"""The variables that the image sets."""


def test_the_image_has_what_the_build_takes():
    copied = set(re.findall(r"^COPY (\w+) /source/\1$", IMAGE, re.MULTILINE))
    assert copied == {path.parent.name for path in DEPLOY.parent.glob("*/py.typed")}
    (line,) = re.findall(r"^COPY (.+) /source/deploy/$", IMAGE, re.MULTILINE)
    assert all((DEPLOY.parent / file).is_file() for file in line.split())


@pytest.mark.parametrize(("program", "kind"), [("raftd", NodeConfiguration), ("proxyd", ProxyConfiguration)])
def test_variables_are_known(program, kind):
    """A program passes over one that it does not know."""
    with pytest.raises(Answered) as answer:
        load(kind, program, "0", "", ["--help"], {})
    prefix = f"{program.upper()}_"
    given = {name for it in SERVICES.values() for name in it.get("environment", {})} | set(OF_IMAGE)
    assert {name for name in given if name.startswith(prefix)} <= set(
        re.findall(rf"{prefix}\w+", str(answer.value))
    )


def test_the_nodes_form_one_cluster():
    names = ["n1", "n2", "n3"]
    for name in names:
        environment = {**OF_IMAGE, **SERVICES[name]["environment"]}
        node = load(NodeConfiguration, "raftd", "0", "", [], environment)
        assert node.name == name
        assert dict(node.initial_cluster) == {it: f"https://{it}:2380" for it in names}
        assert node.initial_advertise_peer_urls == (f"https://{name}:2380",)
        assert node.data_dir.is_relative_to(Path("/var/lib/raftd"))
        assert f"{name}:/var/lib/raftd" in SERVICES[name]["volumes"]


def test_the_proxy_knows_them():
    environment = {**OF_IMAGE, **SERVICES["proxy"]["environment"]}
    proxy = load(ProxyConfiguration, "proxyd", "0", "", [], environment)
    assert proxy.addresses == ("n1:2379", "n2:2379", "n3:2379")


def test_the_health_check_asks_where_both_programs_answer():
    (asked,) = re.findall(r"'(http://[^/]+)/livez'", IMAGE)
    assert {OF_IMAGE["RAFTD_LISTEN_METRICS_URLS"], OF_IMAGE["PROXYD_LISTEN_METRICS_URLS"]} == {asked}
