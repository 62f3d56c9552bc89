"""Each `ETCD_…` variable is honoured, refused or warned of, including those of Bitnami's image."""

import pytest

from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import changed, load
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.sources import variable


@pytest.fixture(params=["alone", "beside a file"])
def configured(request, tmp_path):
    (tmp_path / "etcd.yaml").write_text("name: file\n")
    flags = [] if request.param == "alone" else [f"--config-file={tmp_path}/etcd.yaml"]
    return lambda **variables: load(NodeConfiguration, "raftd", "0", "", flags, variables)


def test_a_variable_without_effect_is_named_without_its_value(configured):
    names = {"ETCD_PASSWORD", "ETCD_PORT", "ETCD_DATADIR", "ETCD_CFG_OTHER", "ETCD_ON_K8S", "ETCD_WAL_DIR"}
    warnings = configured(**dict.fromkeys(names, "secret")).ignored
    assert (set(warnings), "secret" in str(warnings)) == (names, False)


def test_service_links_get_no_warning(configured):
    links = (
        "SERVICE_HOST",
        "SERVICE_PORT",
        "SERVICE_PORT_PEER",
        "PORT",
        "PORT_2379_TCP",
        "PORT_2379_TCP_ADDR",
    )
    names = [f"{service}_{link}" for service in ("ETCD", "ETCD_CLIENT") for link in links]
    assert not configured(**dict.fromkeys(names, "tcp://10.0.0.1:2379")).ignored


@pytest.mark.parametrize(
    "name",
    [
        *(
            "ETCD_ROOT_PASSWD",
            "ETCD_ROOT_PASSWD_FILE",
            "ETCD_ENABLE_AUTH",
            "ETCD_CLIENT_CERTS_AUTH",
            "ETCD_CA_FILE",
        ),
        *("ETCD_CFG_CLIENT_TRUSTED_CA_FILE", "ETCD_START_FROM_SNAPSHOT", "ETCD_DISASTER_RECOVERY"),
    ],
)
def test_a_protection_that_would_be_missing_stops_the_start(configured, name):
    with pytest.raises(ConfigurationError, match=name):
        configured(**{name: "yes"})
    configured(**{name: "no"})


def test_cfg_variables_count_as_keys_of_the_file(configured):
    assert configured(ETCD_CFG_NAME="given", ETCD_NAME="other").name == "given"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_password_may_come_from_a_file_and_is_never_shown(configured, tmp_path, encoding):
    (tmp_path / "password").write_text("sesame ü \r\n", encoding)
    node = configured(ETCD_ROOT_PASSWORD_FILE=f"{tmp_path}/password", ETCD_ROOT_PASSWORD="other")
    assert (node.root_password, node.ignored) == ("sesame ü ", {})
    assert "sesame" not in f"{node} {changed(node)}"


@pytest.mark.parametrize("content", [None, b"\n", b"\xff\xff", b"sesame" * 13])
def test_an_unusable_password_file_stops_the_start(configured, tmp_path, content):
    if content:
        (tmp_path / "password").write_bytes(content)
    with pytest.raises(ConfigurationError, match="ETCD_ROOT_PASSWORD_FILE") as refused:
        configured(ETCD_ROOT_PASSWORD_FILE=f"{tmp_path}/password")
    assert "sesame" not in str(refused.value)


@pytest.mark.parametrize("route", ["flag", "RAFTD", "ETCD", "toml", "yaml"])
@pytest.mark.parametrize(
    "flag",
    [
        *("name", "data-dir", "listen-client-urls", "listen-peer-urls", "restore"),
        *("initial-cluster", "initial-cluster-state", "initial-cluster-token", "config-file"),
    ],
)
def test_an_empty_value_selects_no_data_cluster_or_address(tmp_path, flag, route):
    arguments, environ = [f"--{flag}", ""], {}
    if route.isupper():
        arguments, environ = [], {variable(route, flag): ""}
    elif route != "flag" and flag != "config-file":
        (file := tmp_path / f"node.{route}").write_text(f'{flag}{" =" if route == "toml" else ":"} ""\n')
        arguments = ["--config-file", str(file)]
    with pytest.raises(ConfigurationError, match="is empty; give it a value"):
        load(NodeConfiguration, "raftd", "", "", arguments, environ)


def test_an_empty_variable_that_is_overridden_or_selects_nothing_is_harmless():
    environ = {"ETCD_NAME": "", "RAFTD_CERT_FILE": "", "ETCD_QUOTA_BACKEND_BYTES": ""}
    assert load(NodeConfiguration, "raftd", "", "", ["--name", "n1"], environ).name == "n1"


@pytest.mark.parametrize("suffix", ["", "_FILE"])
@pytest.mark.parametrize("prefix", ["RAFTD", "ETCD"])
def test_an_empty_root_password_is_refused(configured, prefix, suffix):
    name = f"{prefix}_ROOT_PASSWORD{suffix}"
    with pytest.raises(ConfigurationError, match=f"{name} is empty"):
        configured(**{name: ""})
    assert not configured(ETCD_ROOT_PASSWORD="", ALLOW_NONE_AUTHENTICATION="yes").root_password
