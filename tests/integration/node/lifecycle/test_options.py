"""raftd's options: each error is reported in one line, and flags, environment and file have a fixed
precedence."""

from pathlib import Path

import pytest

from raftd.shared.settings.configuration import Answered, changed
from raftd.shared.settings.configuration_files import ConfigurationError
from tests.support.nodes.options import configured

THREE = "n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2390,n3=http://127.0.0.1:2400"


PEER_FILES = "--peer-cert-file a --peer-key-file b --peer-trusted-ca-file c"


def test_a_node_needs_no_options() -> None:
    it = configured()
    assert it.name == "default"
    assert it.directory == Path("default.raftd")
    assert it.client_urls == ("http://127.0.0.1:2379",)
    assert it.peer_urls == ("http://127.0.0.1:2380",)
    assert it.members == {"default": "http://127.0.0.1:2380"}
    assert (it.heartbeat_interval_ms, it.election_timeout_ms) == (50, 300)


def test_the_last_of_a_repeated_flag_counts() -> None:
    it = configured(
        *("--snapshot-count=10000", "--verify-data", "--corrupt-check-time=1h", "--auto-tls"),
        *("--snapshot-count", "5000", "--verify-data=false", "--experimental-corrupt-check-time=1s"),
        "--auto-tls=false",
    )
    assert (it.snapshot_count, it.verify_data, it.corrupt_check_s) == (5000, False, 1.0)


def test_a_member_of_three() -> None:
    it = configured(
        *("--name", "n2", "--data-dir", "/d", "--initial-cluster", THREE),
        *("--listen-peer-urls", "http://[::1]:2390"),
        *("--initial-advertise-peer-urls", "http://127.0.0.1:2390/"),
        *("--listen-client-urls", "http://127.0.0.1:2389,http://[::1]:2389"),
    )
    assert it.directory == Path("/d")
    assert it.members == {
        "n1": "http://127.0.0.1:2380",
        "n2": "http://127.0.0.1:2390",
        "n3": "http://127.0.0.1:2400",
    }
    assert it.client_urls == ("http://127.0.0.1:2389", "http://[::1]:2389")
    assert changed(it)["initial-cluster"] == THREE, "the log says it as it was given"


def test_a_member_starts_with_what_member_add_has_printed() -> None:
    """etcdctl prints another member that has not started yet without a name, and a name for each address."""
    own = "http://127.0.0.1:2390,http://127.0.0.1:2391"
    it = configured(
        environ={
            "ETCD_NAME": "n4",
            "ETCD_INITIAL_CLUSTER": "n1=http://127.0.0.1:2380,=http://127.0.0.1:2400,"
            "n4=http://127.0.0.1:2390,n4=http://127.0.0.1:2391",
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": own,
            "ETCD_INITIAL_CLUSTER_STATE": "existing",
        }
    )
    assert set(it.members) == {"n1", "n4"}
    assert it.peer_urls == tuple(own.split(","))


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("--nmae n1", "unknown flag --nmae (did you mean --name?); see raftd --help"),
        ("n1", "unexpected argument 'n1'; see raftd --help"),
        ("--name", "--name needs a value"),
        (
            "--listen-metrics-urls https://0.0.0.0:2381",
            "--listen-metrics-urls has https://0.0.0.0:2381: client TLS key/cert (--cert-file, --key-file) "
            "must be provided for metrics secure url",
        ),
        (
            "--election-timeout 249",
            "--election-timeout 249 is too close to --heartbeat-interval 50; use at least 250",
        ),
        (
            "--heartbeat-interval 100 --election-timeout 300",
            "--election-timeout 300 is too close to --heartbeat-interval 100; use at least 500",
        ),
        ("--heartbeat-interval 0", "--heartbeat-interval must be a duration from 1ms to 10s, not '0'"),
        ("--election-timeout fast", "--election-timeout must be a duration from 1ms to 50s, not 'fast'"),
        (
            "--initial-cluster-state old",
            "--initial-cluster-state must be one of new, existing, not 'old'",
        ),
        (
            "--listen-client-urls 127.0.0.1:2379",
            "--listen-client-urls must be http://HOST:PORT, not '127.0.0.1:2379'",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:2380",
            "--listen-peer-urls has https://127.0.0.1:2380, which needs certificates; specify "
            "--peer-cert-file, "
            "--peer-key-file, --peer-trusted-ca-file (clientctl certs init creates the certificates)",
        ),
        (
            "--listen-client-urls http://10.0.0.1:2379",
            "--listen-client-urls has http://10.0.0.1:2379: plaintext is for loopback addresses "
            "only; specify "
            "--cert-file, --key-file, --trusted-ca-file and an https:// address (clientctl certs init "
            "creates the certificates), or list the networks that you trust in --plaintext-networks",
        ),
        (
            f"{PEER_FILES} --initial-advertise-peer-urls https://127.0.0.1:2380",
            "--listen-peer-urls has http://127.0.0.1:2380, but --peer-cert-file is given; use "
            "https://127.0.0.1:2380",
        ),
        (
            "--cert-file a --key-file b --client-cert-auth",
            "--cert-file is given without --trusted-ca-file; TLS needs all three",
        ),
        (
            "--cert-file a --key-file b --client-crl-file c",
            "--cert-file is given without --trusted-ca-file; TLS needs all three",
        ),
        (
            "--cert-file a --trusted-ca-file b",
            "--cert-file is given without --key-file; TLS needs all three",
        ),
        (
            "--client-crl-file a",
            "--client-crl-file is given without --cert-file and --key-file and --trusted-ca-file; "
            "specify all of them",
        ),
        (
            "--listen-client-urls http://127.0.0.1:2380",
            "--listen-client-urls and --listen-peer-urls are both http://127.0.0.1:2380; "
            "give each its own port",
        ),
        (
            f"--name n1 --initial-cluster {THREE} --advertise-client-urls http://127.0.0.1:0",
            "--advertise-client-urls: http://127.0.0.1:0 is not an address that others can connect to; "
            "specify a host and a port",
        ),
        (
            "--advertise-client-urls http://127.0.0.1:2380",
            "--advertise-client-urls and --initial-advertise-peer-urls are both http://127.0.0.1:2380; "
            "give each its own port",
        ),
        (
            f"--name n9 --initial-cluster {THREE}",
            "--name n9 is not in --initial-cluster (n1, n2, n3); correct one of them",
        ),
        (
            "--name n1 --initial-cluster n1=http://127.0.0.1:2380,n1=http://127.0.0.1:2390",
            "--initial-cluster lists n1 at http://127.0.0.1:2390, but --initial-advertise-peer-urls is "
            "http://127.0.0.1:2380; correct one of them",
        ),
        (
            "--name n1 --initial-cluster n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2380",
            "--initial-cluster lists http://127.0.0.1:2380 twice; each member needs its own URL",
        ),
        (
            "--name n1 --initial-cluster n1=http://127.0.0.1:9999",
            "--initial-cluster lists n1 at http://127.0.0.1:9999, but --initial-advertise-peer-urls is "
            "http://127.0.0.1:2380; correct one of them",
        ),
        (
            "--initial-cluster n1",
            "--initial-cluster must be NAME=http://HOST:PORT for each member, separated by commas, not 'n1'",
        ),
        (
            "--initial-cluster =http://127.0.0.1:2380",
            "--initial-cluster must be NAME=http://HOST:PORT for each member, separated by commas, "
            "not '=http://127.0.0.1:2380'",
        ),
        ("--config-file /nowhere.toml", "cannot read --config-file /nowhere.toml: No such file or directory"),
        ("--log-level loud", "--log-level must be one of debug, info, warning, error, not 'loud'"),
    ],
)
def test_a_bad_option_is_reported_in_one_line(arguments: str, line: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        configured(*arguments.split())
    assert str(refused.value) == line


def with_tls(*flags: str):
    return configured(*flags, *("--cert-file", "a", "--key-file", "b", "--trusted-ca-file", "c"))


@pytest.mark.parametrize(
    ("plain", "secure"),
    [("http://localhost:2379", "https://localhost:2379"), ("unix://etcd.sock", "unixs://etcd.sock")],
)
def test_one_address_cannot_serve_both_tls_and_plaintext(plain: str, secure: str) -> None:
    """etcd serves both. Without this refusal, the node would blame another process for the busy address."""
    line = f"clients cannot be served at both {plain} and {secure}; give each its own address"
    for flags in (
        ("--listen-client-urls", f"{plain},{secure}"),
        ("--listen-client-urls", secure, "--listen-client-http-urls", plain),
    ):
        with pytest.raises(ConfigurationError) as refused:
            with_tls(*flags)
        assert str(refused.value) == line


def test_port_0_gives_tls_and_plaintext_a_port_each() -> None:
    urls = ("http://localhost:0", "https://localhost:0")
    assert with_tls("--listen-client-urls", ",".join(urls)).served_client_urls == urls


def test_flag_before_environment_before_file(tmp_path: Path) -> None:
    file = tmp_path / "raftd.toml"
    file.write_text(
        'name = "file"\ninitial-cluster-token = "file"\nheartbeat-interval = 20\n'
        'listen-client-urls = ["http://127.0.0.1:1", "http://127.0.0.1:2"]\n'
    )
    it = configured(
        *("--name", "flag"),
        environ={
            "RAFTD_NAME": "environment",
            "RAFTD_INITIAL_CLUSTER_TOKEN": "environment",
            "RAFTD_CONFIG_FILE": str(file),
        },
    )
    assert it.name == "flag"
    assert it.initial_cluster_token == "environment"
    assert it.heartbeat_interval_ms == 20
    assert it.listen_client_urls == ("http://127.0.0.1:1", "http://127.0.0.1:2")
    assert it.election_timeout_ms == 300


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("name = ", "is not valid TOML"),
        ("nmae = 'n1'", "unknown key nmae in"),
        ("heartbeat-interval = 1.5", "must be a string, a whole number"),
        ("election-timeout = 0", "must be a duration from 1ms to 50s, not '0'"),
    ],
)
def test_an_error_in_the_file_names_the_file(tmp_path: Path, content: str, problem: str) -> None:
    file = tmp_path / "raftd.toml"
    file.write_text(content)
    with pytest.raises(ConfigurationError, match=problem) as refused:
        configured("--config-file", str(file))
    assert str(file) in str(refused.value)
    assert "\n" not in str(refused.value)


def test_an_error_in_the_environment_names_the_variable() -> None:
    with pytest.raises(ConfigurationError, match=r"^RAFTD_ELECTION_TIMEOUT must be a duration"):
        configured(environ={"RAFTD_ELECTION_TIMEOUT": "soon"})


def test_help_names_every_flag_and_variable() -> None:
    with pytest.raises(Answered) as answer:
        configured("--help")
    for flag in ("data-dir", "initial-cluster", "election-timeout"):
        assert f"--{flag}" in str(answer.value)
        assert f"RAFTD_{flag.upper().replace('-', '_')}" in str(answer.value)


def test_the_interval_of_notifications_as_in_etcd() -> None:
    def interval(*arguments: str) -> float:
        return configured(*arguments).watch_progress_s

    assert interval() == interval("--watch-progress-notify-interval", "0s") == 600.0
    assert interval("--experimental-watch-progress-notify-interval=5s") == 5.0
    assert interval("--watch-progress-notify-interval", "1ms") == 0.1


def test_a_retention_that_makes_no_sense_is_named() -> None:
    with pytest.raises(
        ConfigurationError, match="--auto-compaction-retention 5m: expected a number of revisions"
    ):
        configured("--auto-compaction-mode", "revision", "--auto-compaction-retention", "5m")
