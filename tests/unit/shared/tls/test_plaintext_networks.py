"""--plaintext-networks, and the URLs that a configuration may have."""

import itertools

import pytest

from clientctl.client import Client
from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.networks import allows, parse_networks


def node(*arguments):
    return load(NodeConfiguration, "raftd", "0", "", arguments, {})


def proxy(*arguments):
    return load(ProxyConfiguration, "proxyd", "0", "", arguments, {})


def test_private_is_the_private_ranges_and_loopback():
    networks = parse_networks(" Private,")
    assert all(
        allows(networks, it) for it in ("10.1.2.3", "::ffff:172.31.0.1", "fd00::5", "127.0.0.1", "::1")
    )
    assert not any(
        allows(networks, it) for it in ("172.32.0.1", "::ffff:192.0.2.9", "2001:db8::1", "fe80::1%2")
    )


@pytest.mark.parametrize(
    ("program", "flag"),
    [
        (node, "--listen-client-urls=http://0.0.0.0:2379"),
        (node, "--listen-peer-urls=http://10.0.0.1:2380"),
        (proxy, "--endpoints=etcd:2379"),
    ],
)
def test_the_refusal_names_the_setting_that_lifts_it(program, flag):
    with pytest.raises(ConfigurationError, match="--plaintext-networks"):
        program(flag)
    program(flag, "--plaintext-networks=private")


def test_what_plaintext_networks_do_not_allow():
    with pytest.raises(ConfigurationError, match="must be private, or networks"):
        node("--plaintext-networks=true")
    with pytest.raises(ConfigurationError, match="needs certificates"):
        node("--plaintext-networks=private", "--listen-client-urls=https://10.0.0.1:2379")
    with pytest.raises(ConfigurationError, match="not in --plaintext-networks"):
        node(
            "--plaintext-networks=private",
            "--initial-cluster=default=http://127.0.0.1:2380,b=http://192.0.2.9:2380",
        )
    with pytest.raises(ValueError, match="outside the networks"):
        Client("192.0.2.9:2379", plaintext_networks=["private"])
    with pytest.raises(ValueError, match="needs certificates"):
        Client("https://10.0.0.1:2379", plaintext_networks="private")


def test_a_peer_url_may_be_given_only_in_the_initial_cluster():
    configuration = node(
        *("--name=a", "--initial-cluster=a=http://a.invalid:2380,b=http://b.invalid:2380"),
        *("--listen-peer-urls=http://0.0.0.0:2380", "--plaintext-networks=private"),
    )
    assert configuration.peer_urls == ("http://a.invalid:2380",)


def test_brackets_around_an_ipv4_address_are_dropped():
    assert node("--listen-client-urls=http://[127.0.0.1]:1").listen_client_urls == ("http://127.0.0.1:1",)
    assert proxy("--endpoints=http://[127.0.0.1]:1").addresses == ("127.0.0.1:1",)


HOSTS = (
    "[]",
    "[",
    "]",
    "[::1",
    "[x::y]",
    "[[::1]]",
    "a[b]",
    "a..b",
    "a" * 64,
    "a#b",
    "a?b",
    "a\0",
    "\u2100",
    "\udc80",
)
FLAGS = ("listen-client-urls", "advertise-client-urls", "listen-peer-urls", "listen-metrics-urls")


def test_a_malformed_host_is_refused_in_words():
    for host, flag in itertools.product(HOSTS, FLAGS):
        with pytest.raises(ConfigurationError, match="must be"):
            node(f"--{flag}=http://{host}:1", "--plaintext-networks=private")
    for host in HOSTS:
        with pytest.raises(ConfigurationError, match="must be"):
            proxy(f"--endpoints={host}:1", "--plaintext-networks=private")
        with pytest.raises(ValueError, match="endpoint"):
            Client(f"{host}:1", plaintext_networks="private")
