"""An etcd member's configuration starts a node."""

from pathlib import Path

import pytest

from raftd.etcd_options import ETCD
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError

SAMPLE = """\
# This is the configuration file for the etcd server.
name: 'm1'
data-dir: /var/lib/m1
wal-dir:
snapshot-count: 10000
election-timeout: 1000
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379,http://127.0.0.1:4001
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
initial-cluster: m1=http://localhost:2380
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-v2: true
proxy: 'off'
client-transport-security:
  cert-file:
  client-cert-auth: false
  auto-tls: false
peer-transport-security:
  auto-tls: false
log-outputs: []
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
]
"""
FLAGS = (Path(__file__).parent / "etcd_flags.txt").read_text().split()
"""Those that `etcd --help` of 3.4 to 3.6 names."""


def configured(*arguments: str, **environ: str) -> NodeConfiguration:
    return load(NodeConfiguration, "raftd", "1", "A data node.", arguments, environ)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_members_file(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "etcd.conf.YML"
    file.write_bytes(SAMPLE.replace("\n", newline).encode(encoding))
    told = configured("--config-file", str(file))
    assert (told.name, told.data_dir, told.election_timeout_ms) == ("m1", Path("/var/lib/m1"), 1000)
    assert told.listen_client_urls == ("http://localhost:2379", "http://127.0.0.1:4001")
    assert told.ignored == {f"enable-v2 in {file}": "there is no v2 API"}
    assert told.cipher_suites == ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",)


def test_certificates_are_read_from_sections(tmp_path: Path) -> None:
    file = tmp_path / "etcd.yaml"
    files = "  cert-file: a\n  key-file: b\n  trusted-ca-file: c\n  client-cert-auth: true\n"
    urls = "listen-client-urls: https://h:1\nlisten-peer-urls: https://h:2\n"
    file.write_text(f"{urls}client-transport-security:\n{files}peer-transport-security:\n{files}")
    told = configured("--config-file", str(file))
    assert (told.cert_file, told.peer_trusted_ca_file) == (Path("a"), Path("c"))


def test_variables_of_both_names() -> None:
    told = configured(ETCD_NAME="etcd", RAFTD_NAME="raftd", ETCD_LOG_LEVEL="warn", ETCD_PRE_VOTE="true")
    assert (told.name, told.log_level) == ("raftd", "warning")
    assert told.ignored == {"ETCD_PRE_VOTE": "it is always enabled"}


def test_flags_as_in_go() -> None:
    told = configured("-name", "n", "-pre-vote", "--logger", "zap", "--experimental-corrupt-check-time=1h")
    assert (told.name, told.corrupt_check_s) == ("n", 3600)
    assert set(told.ignored) == {"pre-vote", "logger"}


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--auto-tls", "--listen-client-urls=https://h:1"], "needs certificates.*clientctl certs"),
        (["--discovery=http://d"], "--discovery=? is not available: list all members"),
        (["--proxy", "on"], "--proxy is not available: use proxyd"),
        (["grpc-proxy", "start"], "unexpected argument 'grpc-proxy'; use proxyd"),
        (["-nam", "n"], r"unknown flag --nam \(did you mean --name\?\)"),
    ],
)
def test_flags_that_must_not_be_ignored(arguments: list[str], problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem):
        configured(*arguments)


def test_every_flag_of_etcd_is_known() -> None:
    known = {it.metadata["flag"] for it in NodeConfiguration.__dataclass_fields__.values() if it.metadata}
    assert [flag for flag in FLAGS if flag not in known and flag not in ETCD and flag != "version"] == []


def test_a_broken_file_is_named(tmp_path: Path) -> None:
    file = tmp_path / "etcd.yml"
    for content, problem in (("name: [", "is not valid YAML"), ("name", "has no keys")):
        file.write_text(content)
        with pytest.raises(ConfigurationError, match=problem) as refused:
            configured("--config-file", str(file))
        assert "\n" not in str(refused.value)


def test_a_configuration_file_counts_alone(tmp_path: Path) -> None:
    """As in etcd, where stale variables are common. Options that etcd lacks still apply."""
    (tmp_path / "etcd.yml").write_text("name: file\n")
    (tmp_path / "raftd.toml").write_text('name = "file"\n')
    left_over = {"ETCD_NAME": "left-over", "ETCD_DATA_DIR": "/left/over", "ETCD_UNKNOWN": "x"}
    yml = configured(
        *("--config-file", str(tmp_path / "etcd.yml"), "--name", "flag", "--restore", "backup.db"),
        **left_over,
        RAFTD_SNAPSHOT_COUNT="7",
    )
    assert (yml.name, yml.data_dir, yml.restore, yml.snapshot_count) == ("file", None, Path("backup.db"), 7)
    assert set(yml.ignored) == {"name", *left_over}
    toml = configured("--name", "flag", ETCD_CONFIG_FILE=str(tmp_path / "raftd.toml"), **left_over)
    assert (toml.name, toml.data_dir) == ("flag", None)
    assert set(toml.ignored) == set(left_over)
    assert configured(**left_over).name == "left-over"


@pytest.mark.parametrize(
    ("flag", "is_silent"),
    [
        ("--experimental-enable-lease-checkpoint", True),
        ("--experimental-enable-lease-checkpoint-persist=true", True),
        ("--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true", True),
        ("--feature-gates=LeaseCheckpoint=true,InitialCorruptCheck=true", False),
    ],
)
def test_asking_for_lease_checkpoints_gets_no_warning(flag, is_silent):
    assert (not configured(flag).ignored) == is_silent


def test_etcds_unlimited_values_and_older_names_are_accepted() -> None:
    it = configured("--quota-backend-bytes=-1", "--log-output", "stderr")
    assert it.quota_bytes == configured().quota_bytes
    assert "log-output" in it.ignored
    assert configured("--quota-backend-bytes", "-1").quota_bytes == it.quota_bytes


@pytest.mark.parametrize(
    "flag",
    [
        "tls-min-version",
        "tls-max-version",
        "cipher-suites",
        "enable-grpc-gateway",
        "auth-token",
        "auth-token-ttl",
    ],
)
def test_a_value_that_etcd_refuses_is_refused(flag):
    with pytest.raises(ConfigurationError, match=f"--{flag}"):
        configured(f"--{flag}=nonsense")
