"""proxyd's flags: each error is reported in one line that names the flag."""

import pytest

from proxyd.config import MAX_ENDPOINTS
from proxyd.options import ProxyConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError


def given(*arguments: str, **environ: str) -> ProxyConfiguration:
    return load(ProxyConfiguration, "proxyd", "0", "", arguments, environ)


def test_endpoints_as_addresses_or_urls() -> None:
    configuration = given("--endpoints", "127.0.0.1:2378, http://localhost:2379/,[::1]:2379")
    assert configuration.addresses == ("127.0.0.1:2378", "localhost:2379", "[::1]:2379")
    assert configuration.listen_addr == "127.0.0.1:2379"


def test_the_interval_of_notifications() -> None:
    interval = ("--watch-progress-notify-interval", "5s")
    assert given("--endpoints", "[::1]:1", *interval).notify_s == 5.0


def test_endpoints_from_the_environment() -> None:
    assert given(PROXYD_ENDPOINTS="[::1]:2379").endpoints == ("[::1]:2379",)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "--endpoints is missing"),
        (["--endpoints", "n1"], "--endpoints must be HOST:PORT"),
        (["--endpoints", "https://n1:2379"], "--endpoints has https://n1:2379, which needs certificates"),
        (["--endpoints", "n1:1"], "--endpoints has http://n1:1: plaintext is for loopback addresses only"),
        (
            ["--endpoints", "[::1]:1", "--listen-addr", "0.0.0.0:1"],
            "--listen-addr has http://0.0.0.0:1: plaintext is for loopback addresses only",
        ),
        (
            ["--endpoints", "[::1]:1", "--listen-http-addr", "0.0.0.0:1"],
            "--listen-http-addr 0.0.0.0:1: the gateway has no TLS, so it serves on loopback addresses only",
        ),
        (["--endpoints", "[::1]:1", "--cert", "a"], "--cert is given without --key and --cacert"),
        (["--endpoints", "[::1]:1,[::1]:1"], "--endpoints lists [::1]:1 twice"),
        (["--endpoints", "[::1]:1", "--listen-addr", "[::1]:1"], "a proxyd cannot be its own endpoint"),
        (["--endpoints", "[::1]:1", "--listen-addr", "n1"], "--listen-addr must be HOST:PORT"),
        (["--endpoints", "[::1]:1", "--endpoint", "n2:1"], "unknown flag --endpoint"),
        (
            ["--endpoints", ",".join(f"[::1]:{port}" for port in range(1, MAX_ENDPOINTS + 2))],
            f"at most {MAX_ENDPOINTS} are supported",
        ),
    ],
)
def test_what_is_wrong_is_reported(arguments: list[str], said: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        given(*arguments)
    assert said in str(raised.value)
    assert "\n" not in str(raised.value)
