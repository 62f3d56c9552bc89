"""The image's launcher adapts its defaults to the settings and volumes. `test_image.py` runs the image."""

import os
import runpy
import sys
from pathlib import Path

import pytest

from raftd.image import bitnami, volumes
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError
from tests.repository.deploy.containerfile import OF_IMAGE
from tests.repository.deploy.stack import DEPLOY

OWN = "/var/lib/raftd/data"
PRIVATE = {"RAFTD_PLAINTEXT_NETWORKS": "private"}


@pytest.fixture
def launch(tmp_path):
    def launch(*flags, mounts=(), data=(), yaml="", **variables):
        """Return the configuration with which the node would start."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "argv", ["etcd", *flags])
            patch.setattr(os, "environ", OF_IMAGE | variables | {"HEALTH_URL_FILES": f"{tmp_path}/url"})
            patch.setattr(os, "geteuid", lambda: 999)
            patch.setattr(os, "getcwd", lambda: str(volumes.HOME))
            patch.setattr(os.path, "ismount", lambda path: str(path) in ("/", str(volumes.HOME), *mounts))
            patch.setattr(volumes, "has_data", lambda path: str(path) in data)
            if yaml:
                (tmp_path / "etcd.yaml").write_text(yaml)
                patch.setattr(bitnami, "CONFIGURATION_FILE", f"{tmp_path}/etcd.yaml")
            runpy.run_path(str(DEPLOY / "container/launch"))["prepare_node"]()
            return load(NodeConfiguration, "raftd", "0", "", sys.argv[1:], os.environ)

    return launch


@pytest.mark.parametrize(
    ("flag", "mount", "directory"),
    [
        ("--name=default", "/default.etcd", "/default.etcd"),
        ("--name=n1", "/n1.etcd", "/n1.etcd"),
        ("--name=n1", "/var/lib/etcd", "/var/lib/etcd/n1.etcd"),
        ("--name=n1", "/var/lib/etcd/certificates", OWN),
        ("--name=n1", "/bitnami", "/bitnami/etcd/data"),
        ("--name=n1", "/bitnami/etcd/data", "/bitnami/etcd/data"),
        ("--data-dir=data.etcd", "/data.etcd", "/data.etcd"),
        ("--data-dir=.", "/certificates", "."),
        ("--data-dir=/elsewhere", "/default.etcd", "/elsewhere"),
    ],
)
def test_data_goes_to_its_volume(launch, flag, mount, directory):
    assert launch(flag, mounts=[mount]).directory == Path(directory)


def test_the_data_of_an_earlier_image_is_found(launch, capsys):
    assert launch(mounts=["/default.etcd"], data=[OWN]).directory == Path(OWN)
    assert "move it to the volume at /default.etcd" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("settings", "earlier"),
    [
        ({"yaml": "name: n1", "ETCD_DATA_DIR": "/data"}, "/data"),
        ({"yaml": "data-dir: /bitnami/etcd/new"}, "/bitnami/etcd/data"),
        ({"ETCD_CFG_DATA_DIR": "/bitnami/etcd/new"}, "/bitnami/etcd/data"),
    ],
)
def test_settings_that_an_earlier_image_ignored_do_not_hide_its_data(launch, capsys, settings, earlier):
    assert launch(mounts=["/bitnami/etcd"], data=[earlier], **settings).directory == Path(earlier)
    assert f"the data is in {earlier}" in capsys.readouterr().err


def test_bitnamis_file_applies_beside_the_password(launch):
    node = launch(yaml="name: n1", ETCD_ROOT_PASSWORD="secret", ETCD_CLIENT_CERT_AUTH="false", **PRIVATE)
    assert (node.name, node.root_password, node.listen_client_urls) == ("n1", "secret", (bitnami.CLIENT_URL,))


@pytest.mark.parametrize(
    ("name", "value"), [("ETCD_CLIENT_CERT_AUTH", "true"), ("ETCD_ENABLE_GRPC_GATEWAY", "false")]
)
def test_bitnamis_file_does_not_lift_a_restriction(launch, name, value):
    with pytest.raises(ConfigurationError, match=f"{name} would be ignored"):
        launch(yaml="name: n1", **{name: value})


def test_two_candidates_are_both_named(launch):
    with pytest.raises(ConfigurationError, match=f"{OWN} and /default.etcd"):
        launch(mounts=["/default.etcd"], data=[OWN, "/default.etcd"])
    with pytest.raises(ConfigurationError, match=r"/default\.etcd and /bitnami/etcd/data"):
        launch(mounts=["/default.etcd", "/bitnami/etcd"])
    with pytest.raises(ConfigurationError, match=r"ETCD_DATA_DIR is /data.* /bitnami/etcd/data"):
        launch(mounts=["/bitnami/etcd"], ETCD_DATA_DIR="/data")


@pytest.mark.parametrize(
    ("variables", "host"),
    [
        ({"ALLOW_NONE_AUTHENTICATION": "Yes", **PRIVATE}, "0.0.0.0"),
        ({"ETCD_ROOT_PASSWORD": "secret", **PRIVATE}, "0.0.0.0"),
        ({"ETCD_ROOT_PASSWORD": "secret", "ETCD_AUTO_TLS": "true", **PRIVATE}, "127.0.0.1"),
        ({"ALLOW_NONE_AUTHENTICATION": "yes"}, "127.0.0.1"),
        (PRIVATE, "127.0.0.1"),
    ],
)
def test_bitnamis_files_are_reachable_within_the_named_networks(launch, variables, host):
    assert launch(**variables).listen_client_urls == (f"http://{host}:2379",)


@pytest.mark.parametrize(
    "variables",
    [{"ALLOW_NONE_AUTHENTICATION": "no"}, {"ETCD_ROOT_PASSWORD": ""}, {"ETCD_ROOT_PASSWORD_FILE": ""}],
)
def test_a_missing_password_stops_the_start(launch, variables):
    with pytest.raises(ConfigurationError, match=r"ETCD_ROOT_PASSWORD(_FILE)? is empty"):
        launch(**variables)


@pytest.mark.parametrize(
    "flag",
    [
        "--listen-peer-urls=http://127.0.0.1:2381",
        "--initial-cluster=default=http://127.0.0.1:2380,neighbour=http://127.0.0.1:2382",
        "--listen-metrics-urls=http://0.0.0.0:9379",
        "--listen-metrics-urls=http://0.0.0.0:0",
    ],
)
def test_the_health_check_follows_the_settings(launch, tmp_path, flag):
    url = launch(flag).listen_metrics_urls[-1]
    assert (url, url.endswith((":2381", ":0"))) == ((tmp_path / "url").read_text(), False)


def test_the_default_retention_gives_way_to_another_mode(launch):
    assert launch(ETCD_AUTO_COMPACTION_MODE="revision").retention is None


def test_bitnamis_file_does_not_make_a_member_found_its_own_cluster(launch):
    members = "n1=http://localhost:2380,n2=http://localhost:2480"
    for variables in ({"ETCD_INITIAL_CLUSTER": members}, {"ETCD_INITIAL_CLUSTER_STATE": "existing"}):
        with pytest.raises(ConfigurationError, match=f"{min(variables)} would be ignored"):
            launch(yaml="name: n1", **variables)
        launch(yaml="name: n1", data=[OWN], **variables)
        assert len(launch(yaml=f"name: n1\ninitial-cluster: {members}", **variables).members) == 2
    launch(yaml="name: n1", ETCD_INITIAL_CLUSTER="n1=http://localhost:2380")
