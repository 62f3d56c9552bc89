"""The container files use only options that the programs know. `make test-pods` builds and runs the image."""

import re
from pathlib import Path

import pytest
import yaml

from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import Answered, load
from tests.repository.deploy.containerfile import IMAGE, OF_IMAGE
from tests.repository.deploy.stack import DEPLOY

SERVICES = yaml.safe_load((DEPLOY / "container" / "compose.yaml").read_text())["services"]


def test_the_image_has_what_the_build_takes():
    copied = set(re.findall(r"^COPY (\w+) /source/\1$", IMAGE, re.MULTILINE))
    assert copied == {"deploy", *(path.parent.name for path in DEPLOY.parent.glob("*/py.typed"))}


@pytest.mark.parametrize(("program", "kind"), [("raftd", NodeConfiguration), ("proxyd", ProxyConfiguration)])
def test_variables_are_known(program, kind):
    """A program passes over one that it does not know."""
    with pytest.raises(Answered) as answer:
        load(kind, program, "0", "", ["--help"], {})
    prefix = f"{program.upper()}_"
    given = {name for it in SERVICES.values() for name in it.get("environment", {})}
    given |= {name.replace("_DEFAULT_", "_") for name in OF_IMAGE}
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


@pytest.mark.parametrize("way", ["flag", "RAFTD", "ETCD", "node.toml", "etcd.yaml"])
def test_the_images_settings_are_only_defaults(way, tmp_path):
    given = {
        "data-dir": "/volume",
        "auto-compaction-retention": "1h",
        "listen-metrics-urls": "http://127.0.0.1:9",
    }
    arguments, environment = [], dict(OF_IMAGE)
    if way == "flag":
        arguments = [f"--{flag}={value}" for flag, value in given.items()]
    elif way.isupper():
        environment |= {f"{way}_{flag.upper().replace('-', '_')}": value for flag, value in given.items()}
    else:
        separator = " =" if way.endswith("toml") else ":"
        (tmp_path / way).write_text("".join(f'{flag}{separator} "{it}"\n' for flag, it in given.items()))
        environment["ETCD_CONFIG_FILE"] = str(tmp_path / way)
    node = load(NodeConfiguration, "raftd", "0", "", arguments, environment)
    assert [str(node.data_dir), node.auto_compaction_retention, *node.listen_metrics_urls] == [
        *given.values()
    ]


def test_the_guides_compose_file_serves_only_this_machine():
    guide = (DEPLOY.parent / "docs/guides/containers.md").read_text()
    (service,) = yaml.safe_load(re.search(r"(?s)```yaml\n(.+?)```", guide)[1])["services"].values()
    node = load(NodeConfiguration, "raftd", "0", "", [], OF_IMAGE | service["environment"])
    assert (node.listen_client_urls, service["ports"]) == (("http://0.0.0.0:2379",), ["127.0.0.1:2379:2379"])


def test_no_default_allows_plaintext():
    files = [path for path in DEPLOY.rglob("*") if path.is_file()]
    files += (DEPLOY.parent / "clientctl/tools/machines").rglob("*.py")
    assert not [path for path in files if re.search(rb"(?i)plaintext.networks", path.read_bytes())]


def test_the_proxy_knows_them():
    environment = {**OF_IMAGE, **SERVICES["proxy"]["environment"]}
    proxy = load(ProxyConfiguration, "proxyd", "0", "", [], environment)
    assert proxy.addresses == ("n1:2379", "n2:2379", "n3:2379")


def test_the_health_check_asks_where_both_programs_answer():
    (asked,) = re.findall(r"(http://[^/]+)}/livez", IMAGE)
    assert {OF_IMAGE[f"{it}_DEFAULT_LISTEN_METRICS_URLS"] for it in ("RAFTD", "PROXYD")} == {asked}


def test_a_container_with_another_user_id_may_write_to_the_volume():
    """It has the group 0, and Debian 13 makes a home that only its owner may enter."""
    assert IMAGE.index("chgrp 0 /var/lib/raftd && chmod 770 /var/lib/raftd") < IMAGE.index("VOLUME")
